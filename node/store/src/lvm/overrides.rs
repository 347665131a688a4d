//! The settings of `lvm.conf` that md99 overrides in each of its commands.

/// Settings that md99 depends on, whatever the host's configuration and LVM's defaults are.
const PINNED: &[&str] = &[
    // An older LVM lacks some of these, as Ubuntu 22.04's lacks `use_devicesfile`. It would complain
    // in every command, and fail if the host sets `abort_on_errors`.
    "config/checks=0",
    // LVM raises its own priority to -18 by default, and would take a busy processor from the data
    // threads and raft.
    "activation/process_priority=0",
    // `partial` would activate a volume with errors in place of its missing extents.
    "activation/activation_mode=\"degraded\"",
    // A test run reports success for changes that it has not made.
    "global/test=0",
    "global/wait_for_locks=1",
    // A power cut can leak chunks of a thin pool. Without the second option, which Debian's LVM
    // omits, thin_check 1 fails instead of reclaiming them. Real damage still fails the check.
    r#"global/thin_check_options=["-q","--clear-needs-check-flag"]"#,
    // The polling daemon would finish a `pvmove` without md99's filter.
    "global/use_lvmpolld=0",
    // LVM ignores filters while it uses a devices file.
    "devices/use_devicesfile=0",
    // The hints file is for one filter, and the host's own commands have another.
    "devices/hints=\"none\"",
    // Errors belong on standard error. From 2.03.26, LVM puts them into a JSON report by default.
    "log/report_command_log=0",
    "report/output_format=\"basic\"",
    // These add text to standard output or to the errors, or take it away.
    "log/verbose=0",
    "log/silent=0",
    "log/command_names=0",
    "log/prefix=\"  \"",
    // These drop columns from a JSON report, or change its form.
    "report/compact_output=0",
    "report/compact_output_cols=\"\"",
    "report/list_item_separator=\",\"",
    "report/buffered=1",
    "report/prefixes=0",
    "report/quoted=1",
    "report/columns_as_rows=0",
    "report/mark_hidden_devices=1",
    // New disks are numbered in this order.
    "report/pvs_sort_full=\"pv_name\"",
];

/// What the overrides need to know about the host's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HostSettings {
    /// The key that takes md99's filter. A device must pass both of LVM's filters, so the host's
    /// stays in force. If the host sets both, its `global_filter` stays.
    filter_key: &'static str,
    pub(super) scans_logical_volumes: bool,
}

impl HostSettings {
    /// Parses the output of `lvm config --typeconfig diff`: the settings that differ from LVM's
    /// defaults.
    pub(super) fn parse(changed: &str) -> Self {
        let settings = || {
            changed
                .lines()
                .filter_map(|line| line.trim().split_once('='))
        };
        Self {
            filter_key: if settings().any(|(key, _)| key == "global_filter") {
                "filter"
            } else {
                "global_filter"
            },
            scans_logical_volumes: settings().any(|(key, value)| key == "scan_lvs" && value != "0"),
        }
    }

    /// The value of `--config` for a command with this filter.
    pub(super) fn overrides(self, filter: &str) -> String {
        format!("{} devices/{}={filter}", PINNED.join(" "), self.filter_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_lvm_ignores_the_settings_that_it_lacks() {
        let overrides = HostSettings::parse("config {\n\tabort_on_errors=1\n}\n").overrides("[]");
        assert!(overrides.split(' ').any(|it| it == "config/checks=0"));
    }

    #[test]
    fn the_hosts_own_filter_stays_in_force() {
        let global = "devices {\n\tglobal_filter=\"r|sdz|\"\n}\n";
        let local = "devices {\n\tfilter=\"r|sdy|\"\n}\n";
        for (changed, key) in [
            ("", "global_filter"),
            (local, "global_filter"),
            (global, "filter"),
        ] {
            let overrides = HostSettings::parse(changed).overrides("[]");
            assert!(
                overrides.ends_with(&format!(" devices/{key}=[]")),
                "{changed}: {overrides}"
            );
        }
    }
}

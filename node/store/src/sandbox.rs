//! Recognises the temporary directories of a systemd unit with `PrivateTmp`, which systemd deletes
//! when the unit stops.

use std::path::Path;
use std::sync::LazyLock;

/// Longest mount table that is read. A longer one is not examined.
const MAX_MOUNT_TABLE_BYTES: u64 = 64 << 20;

static PRIVATE: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let table = proto_base::file::read_at_most("/proc/self/mountinfo", MAX_MOUNT_TABLE_BYTES)
        .unwrap_or_default();
    let is_main_process =
        std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string());
    private_directories(&String::from_utf8_lossy(&table), is_main_process)
});

/// The private temporary directory that contains `path`, if any. `path` need not exist. Blocks.
pub fn private_tmp_of(path: &Path) -> Option<&'static str> {
    if PRIVATE.is_empty() {
        return None;
    }
    let real = std::path::absolute(path)
        .ok()?
        .ancestors()
        .find_map(|existing| existing.canonicalize().ok())?;
    PRIVATE
        .iter()
        .copied()
        .find(|private| real.starts_with(private))
}

/// Reads `mountinfo`, in which the fourth field is a mount's source directory and the fifth its
/// mount point. A development cluster that runs inside another program's unit, such as a CI
/// agent's, may use that unit's directories.
fn private_directories(table: &str, is_main_process: bool) -> Vec<&'static str> {
    let is_private = |dir: &&str| {
        let topmost = table
            .lines()
            .rfind(|line| line.split(' ').nth(4) == Some(dir));
        let unit = topmost.and_then(|line| line.split(' ').nth(3)?.split_once("/systemd-private-"));
        unit.is_some_and(|(_, unit)| is_main_process || unit.contains("-md99-"))
    };
    ["/tmp", "/var/tmp"]
        .into_iter()
        .filter(is_private)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_private_directories_of_the_daemons_own_unit_are_found() {
        let host = "25 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 25 0:26 / /tmp rw - tmpfs tmpfs rw\n";
        let inside = |unit: &str| {
            format!(
                "{host}91 30 0:26 /systemd-private-5f0c-{unit}.service-Xk2a/tmp /tmp rw - tmpfs tmpfs rw\n\
                 92 25 8:1 /var/tmp/systemd-private-5f0c-{unit}.service-Qz7b/tmp /var/tmp rw - ext4 /dev/sda1 rw\n"
            )
        };
        assert!(private_directories(host, true).is_empty());
        assert_eq!(
            private_directories(&inside("md99-node"), false),
            ["/tmp", "/var/tmp"]
        );
        assert_eq!(
            private_directories(&inside("storage"), true),
            ["/tmp", "/var/tmp"]
        );
        assert!(private_directories(&inside("ci-agent"), false).is_empty());
    }
}

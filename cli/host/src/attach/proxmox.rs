//! Compares the Proxmox VE plugin with the plan. Its script `t/trace` runs the plugin on a
//! simulated host, and prints what the plugin does there. Each function here spells out one kind of
//! step in that form.

use std::process::Command;

use proto_cluster::cluster::{Chap, ChapIdentity, ChapSecret};

use super::plan::{self, DetachStep, DeviceStep, Intent, Layout, LoginStep, RecordStep};
use crate::iscsiadm::Startup;
use crate::node_record::with_credentials;
use crate::wait::DEVICE_TIMEOUT;

const PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/proxmox");
const NODE: &str = "iscsiadm -m node -T iqn.x:tank";
const LAYOUTS: [Layout; 3] = [Layout::Plain, Layout::Claimed, Layout::Multipath];

/// Debian's `perl-base` lacks some of the modules.
fn have_perl() -> bool {
    let mut perl = Command::new("perl");
    perl.args([
        "-e",
        "use v5.36; use File::Temp; use IPC::Open3; use Time::HiRes",
    ]);
    let is_complete = perl.output().is_ok_and(|output| output.status.success());
    oracle::skip::can(is_complete, "Perl 5.36 with its standard modules")
}

/// The plugin's actions. A repeated attempt counts once.
fn trace(layout: Layout, operation: &str) -> Vec<String> {
    let mut perl = Command::new("perl");
    perl.current_dir(PLUGIN).args([
        "-T",
        "-Ilib",
        "t/trace",
        &format!("{layout:?}").to_lowercase(),
        operation,
    ]);
    let output = perl.output().unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let mut lines: Vec<_> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect();
    lines.dedup();
    lines
}

/// The lines for each path of the layout. A path has a number from 1 and a disk.
fn each_path(layout: Layout, lines: impl Fn(u32, &str) -> String) -> Vec<String> {
    let count = if layout == Layout::Multipath { 2 } else { 1 };
    let texts: Vec<_> = (1..=count)
        .zip(["sdb", "sdc"])
        .map(|(number, disk)| lines(number, disk))
        .collect();
    texts
        .iter()
        .flat_map(|text| text.lines())
        .map(str::to_owned)
        .collect()
}

fn record(step: RecordStep, layout: Layout) -> Vec<String> {
    match step {
        RecordStep::ConfigureMultipath => vec!["multipathd show daemon".into()],
        RecordStep::WriteRecords => {
            let settings = plan::node_settings(layout == Layout::Multipath, Startup::Manual);
            let settings: Vec<_> = settings
                .iter()
                .map(|(name, value)| format!("-n {name} -v {value}"))
                .collect();
            let mut lines = each_path(layout, |number, _| {
                format!("{NODE} -p 127.0.0.{number}:3260,{number} -o new")
            });
            lines.push(format!("{NODE} -o update {}", settings.join(" ")));
            lines
        }
        RecordStep::WriteCredentials => {
            let identity = |user: &str| ChapIdentity {
                user: user.into(),
                secret: ChapSecret::new(&format!("secret-of-the-{user}")).unwrap(),
            };
            let chap = Chap {
                initiator: identity("host"),
                target: Some(identity("target")),
            };
            each_path(layout, |_, _| {
                with_credentials("# END RECORD\n", Some(&chap)).to_string()
            })
        }
    }
}

fn login(step: LoginStep, layout: Layout) -> Vec<String> {
    match step {
        LoginStep::LogIn => vec![format!("{NODE} --login")],
        LoginStep::CheckSerial => {
            each_path(layout, |_, disk| format!("read {disk}/device/vpd_pg80"))
        }
        LoginStep::AwaitUdev => vec![format!(
            "udevadm settle --timeout={}",
            DEVICE_TIMEOUT.as_secs()
        )],
    }
}

fn device(step: DeviceStep, layout: Layout) -> Vec<String> {
    each_path(layout, |number, disk| match step {
        DeviceStep::QueueInSession => {
            let timeout_s = plan::COMMAND_TIMEOUT.as_secs();
            format!(
                "write session{number}/recovery_tmo off\nwrite {disk}/device/timeout {timeout_s}"
            )
        }
        // The plugin's package installs the settings.
        DeviceStep::ConfigureMultipath => String::new(),
        DeviceStep::SetPathTimeout => format!(
            "write {disk}/device/timeout {}",
            plan::PATH_COMMAND_TIMEOUT.as_secs()
        ),
        DeviceStep::JoinPaths => format!("multipath -a /dev/{disk}\nmultipathd add path {disk}"),
    })
}

fn detach(step: DetachStep, layout: Layout) -> Vec<String> {
    let line = match step {
        DetachStep::CheckPaths => return each_path(layout, |_, disk| format!("check {disk}")),
        DetachStep::LogOut => {
            return each_path(layout, |id, _| {
                format!("iscsiadm -m session -r {id} --logout")
            });
        }
        DetachStep::CheckMap => "check dm-0",
        DetachStep::StopQueueing => "multipathd disablequeueing map tank",
        DetachStep::ForgetWwid => "multipath -w /dev/sdb",
        DetachStep::RemoveMap => "multipath -f tank",
        DetachStep::RemoveMapWhenClosed => "dmsetup remove --deferred tank",
        DetachStep::RestoreWwid => "multipath -a /dev/sdb",
        DetachStep::RestoreQueueing => "multipathd restorequeueing map tank",
    };
    vec![line.into()]
}

/// The actions of a detachment that is refused at the step `failed`.
fn refusal(failed: DetachStep, layout: Layout) -> Vec<String> {
    let steps = plan::detach_steps(true, Intent::Remove);
    let done = &steps[..=steps.iter().position(|step| *step == failed).unwrap()];
    let steps = done.iter().chain(plan::undo_steps(failed, Intent::Remove));
    steps
        .flat_map(|step| detach(*step, layout))
        .chain(["refused".into()])
        .collect()
}

#[test]
fn plugin_attaches_with_the_same_settings_and_steps() {
    if !have_perl() {
        return;
    }
    for layout in LAYOUTS {
        let is_multipath = layout == Layout::Multipath;
        let mut expected = vec!["/usr/share/md99-proxmox/shutdown-guard arm".to_owned()];
        expected.extend(
            plan::record_steps(is_multipath)
                .iter()
                .flat_map(|step| record(*step, layout)),
        );
        expected.extend(
            plan::LOGIN_STEPS
                .iter()
                .flat_map(|step| login(*step, layout)),
        );
        if (plan::Found {
            is_multipath,
            has_map: false,
            is_new: true,
        })
        .layout()
        .is_none()
        {
            expected.extend(["multipathd show daemon", "multipath -c /dev/sdb"].map(String::from));
        }
        expected.extend(
            plan::device_steps(layout)
                .iter()
                .flat_map(|step| device(*step, layout)),
        );
        assert_eq!(trace(layout, "attach"), expected, "{layout:?}");
    }
}

#[test]
fn plugin_detaches_with_the_same_steps() {
    if !have_perl() {
        return;
    }
    for layout in LAYOUTS {
        let steps = plan::detach_steps(layout != Layout::Plain, Intent::Remove);
        let mut expected: Vec<_> = steps
            .iter()
            .flat_map(|step| detach(*step, layout))
            .collect();
        expected.push(format!("{NODE} -o delete"));
        assert_eq!(trace(layout, "detach"), expected, "{layout:?}");
    }
}

#[test]
fn plugin_restores_a_map_that_it_cannot_remove() {
    if !have_perl() {
        return;
    }
    assert_eq!(
        trace(Layout::Multipath, "detach-open-map"),
        refusal(DetachStep::RemoveMap, Layout::Multipath)
    );
}

#[test]
fn plugin_changes_nothing_while_a_path_is_held() {
    if !have_perl() {
        return;
    }
    let mut actions = trace(Layout::Multipath, "detach-held-path");
    // The plugin repeats its checks for a few seconds.
    let mut seen = std::collections::HashSet::new();
    actions.retain(|action| seen.insert(action.clone()));
    assert_eq!(actions, refusal(DetachStep::CheckPaths, Layout::Multipath));
}

#[test]
fn plugin_cuts_a_disk_of_an_odd_size_and_removes_the_cut_first() {
    if !have_perl() {
        return;
    }
    for (layout, device) in [(Layout::Plain, "sdb"), (Layout::Multipath, "dm-0")] {
        let mut actions = trace(layout, "cut");
        actions.retain(|line| {
            line.starts_with("dmsetup")
                || line.starts_with("multipath -f")
                || line.contains("--logout")
        });
        let create = format!(
            "dmsetup create md99-cut-tank --uuid md99-cut-tank --table 0 2042 linear /dev/{device} 0"
        );
        assert_eq!(
            actions[..2],
            [create.as_str(), "dmsetup remove --retry md99-cut-tank"]
        );
    }
}

//! Arms the script that lets a host shut down while volumes are connected. The script describes how
//! it works.

use std::path::Path;
use std::time::Duration;

use proto_cluster::cluster::{Reason, ReasonCode};

use crate::failure::{Failure, Outcome};
use crate::root::Root;
use crate::tool::Tool;

const SCRIPT: &str = include_str!("../../../deploy/systemd/shutdown-guard");
const DIR: &str = "/run/md99-shutdown";
/// Exists if systemd is the host's init.
const SYSTEMD_DIR: &str = "/run/systemd/system";
/// The script keeps these files in that directory only while their units are started.
const UNITS: [&str; 2] = [
    "md99-shutdown-watch.service",
    "md99-shutdown-release.service",
];
/// The time between two checks of the guard.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Arms the guard until the next boot, if the host runs systemd. Repeating it changes nothing.
pub async fn arm(root: Root) -> Outcome {
    let Some(shell) = Tool::find_in(root, "sh") else {
        return Ok(());
    };
    if !root.path(SYSTEMD_DIR).is_dir() {
        return Ok(());
    }
    let script = format!("{DIR}/guard");
    let path = root.path(&script);
    if !proto_base::file::read_text(&path).is_ok_and(|text| text == SCRIPT) {
        // At boot, several volumes log in at once.
        let temporary = path.with_extension(uuid::Uuid::new_v4().simple().to_string());
        std::fs::create_dir_all(root.path(DIR))
            .and_then(|()| {
                proto_base::file::replace_via(&temporary, &path, SCRIPT.as_bytes(), 0o644)
            })
            .map_err(|error| Failure::path(&path, "cannot write", error))?;
    }
    shell.run(&[&script, "arm"], &[]).await.map(drop)
}

/// Arms the guard whenever it is needed and not armed, as after a refusal by systemd. Never returns.
pub async fn keep_armed(root: Root, is_needed: fn() -> bool) {
    let mut last_failure = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !is_unarmed(&root.path(SYSTEMD_DIR)) || !is_needed() {
            continue;
        }
        let failure = arm(root).await.err().map(|it| it.to_string());
        if let Some(failure) = failure.as_ref().filter(|_| failure != last_failure) {
            tracing::warn!("the shutdown guard is not armed; trying again: {failure}");
        }
        last_failure = failure;
    }
}

/// Set if a volume is connected to this host, and the guard is not armed.
pub fn fault(root: Root) -> Option<Reason> {
    if !is_unarmed(&root.path(SYSTEMD_DIR)) || !has_volume() {
        return None;
    }
    let cause = "its host has a volume connected and no shutdown guard, so a shutdown may hang or \
                 lose cached writes";
    let next = "run `/usr/share/md99/shutdown-guard arm` there, which shows why systemd refuses";
    Some(Reason::new(ReasonCode::ShutdownGuardUnarmed, cause).with_next(next))
}

/// Whether the kernel has a disk of md99.
pub fn has_volume() -> bool {
    has_volume_in(Path::new("/sys/block"))
}

fn has_volume_in(disks: &Path) -> bool {
    let mut disks = std::fs::read_dir(disks).into_iter().flatten().flatten();
    disks.any(|disk| {
        let reads = |file: &str, expected: &str| {
            let text = std::fs::read_to_string(disk.path().join("device").join(file));
            text.is_ok_and(|text| text.trim() == expected)
        };
        reads("vendor", "md99") || reads("model", "md99 volume")
    })
}

/// A host without systemd has no guard to arm.
fn is_unarmed(units: &Path) -> bool {
    units.is_dir() && !UNITS.iter().all(|unit| units.join(unit).exists())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    /// Runs the script with its units in `dir`, and a `systemctl` that exits with `status`.
    fn run_script(dir: &Path, verb: &str, status: u8) -> bool {
        let script = SCRIPT.replace(SYSTEMD_DIR, dir.to_str().unwrap());
        let script = format!("systemctl() {{ return {status}; }}\n{script}");
        let run = Command::new("sh")
            .args(["-c", &script, "guard", verb])
            .status();
        run.unwrap().success()
    }

    #[test]
    fn the_guard_counts_as_armed_only_while_systemd_runs_its_units() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(!is_unarmed(&dir.join("no-systemd")));
        assert!(!run_script(dir, "arm", 1));
        assert!(is_unarmed(dir), "systemd has refused");
        assert!(run_script(dir, "arm", 0));
        assert!(!is_unarmed(dir));
        assert!(!run_script(dir, "arm", 1));
        assert!(!is_unarmed(dir), "a later refusal stops no unit");
        assert!(run_script(dir, "release", 0));
        assert!(is_unarmed(dir), "the unit was stopped outside a shutdown");
    }

    #[test]
    fn only_a_disk_of_md99_needs_the_guard() {
        for (file, text, expected) in [
            ("vendor", "ATA     \n", false),
            ("vendor", "md99    \n", true),
            ("model", "md99 volume        \n", true),
        ] {
            let disks = tempfile::tempdir().unwrap();
            let device = disks.path().join("disk/device");
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join(file), text).unwrap();
            assert_eq!(has_volume_in(disks.path()), expected, "{text}");
        }
    }
}

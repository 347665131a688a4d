//! Whether systemd would start this daemon at the next boot. The check reads systemd's
//! directories, because running `systemctl` for every report would cost too much.

use std::fs;
use std::path::Path;

use proto_cluster::cluster::{Reason, ReasonCode};

/// The directories of units that outlast a reboot, in their order of precedence.
const UNIT_DIRS: [&str; 4] = [
    "etc/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];

/// `root` is `/` outside tests. A daemon outside md99's own units has no finding.
pub(super) fn check(root: &Path) -> Option<Reason> {
    let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let (unit, file) = cgroups.lines().find_map(unit_and_file)?;
    let dirs = UNIT_DIRS.map(|dir| root.join(dir));
    let definition = [unit, file]
        .iter()
        .find_map(|name| dirs.iter().find_map(|dir| dir.join(name).metadata().ok()));
    let (state, first) = match definition {
        None => ("is not installed", "install md99's package, then ".into()),
        Some(found) if found.len() == 0 => {
            ("is masked", format!("run `systemctl unmask {unit}`, then "))
        }
        Some(_) if dirs.iter().any(|dir| is_wanted(dir, unit)) => return None,
        Some(_) => ("is not enabled", String::new()),
    };
    let cause = format!("it would not start at boot, because {unit} {state}");
    let next = format!("{first}run `systemctl enable {unit}` on its host");
    Some(Reason::new(ReasonCode::UnitDisabled, cause).with_next(next))
}

/// The unit in a line of `/proc/self/cgroup`, and the name of the file that defines it.
fn unit_and_file(line: &str) -> Option<(&str, &str)> {
    let (slice, unit) = line.rsplit_once('/')?;
    match unit {
        _ if slice.contains("/user.slice") => None,
        "md99-node.service" | "md99-gateway.service" => Some((unit, unit)),
        _ if unit.starts_with("md99-witness@") => Some((unit, "md99-witness@.service")),
        _ => None,
    }
}

/// `systemctl enable` links the unit into a directory such as `multi-user.target.wants`.
fn is_wanted(dir: &Path, unit: &str) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| {
        let path = entry.path();
        let kind = path.extension().and_then(|kind| kind.to_str());
        matches!(kind, Some("wants" | "requires" | "upholds")) && path.join(unit).is_symlink()
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_unit_starts_at_boot_only_if_it_is_installed_enabled_and_not_masked() {
        for (unit, file) in [
            ("md99-node.service", "md99-node.service"),
            ("md99-witness@w1.service", "md99-witness@.service"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let place = |dir: &str, name: &str| {
                fs::create_dir_all(root.path().join(dir)).unwrap();
                root.path().join(dir).join(name)
            };
            let cause = || check(root.path()).map(|reason| reason.cause);
            let cgroup = place("proc/self", "cgroup");
            fs::write(&cgroup, "0::/system.slice/ssh.service\n").unwrap();
            assert_eq!(cause(), None);
            fs::write(&cgroup, format!("0::/system.slice/{unit}\n")).unwrap();
            assert!(cause().unwrap().ends_with("is not installed"));

            let definition = place("usr/lib/systemd/system", file);
            fs::write(&definition, "[Service]\n").unwrap();
            let enable = |top: &str| {
                let wants = format!("{top}/systemd/system/multi-user.target.wants");
                symlink(&definition, place(&wants, unit)).unwrap();
            };
            enable("run");
            assert!(cause().unwrap().ends_with("is not enabled"));
            enable("etc");
            assert_eq!(cause(), None);
            symlink("/dev/null", place("etc/systemd/system", unit)).unwrap();
            assert!(cause().unwrap().ends_with("is masked"));
        }
    }
}

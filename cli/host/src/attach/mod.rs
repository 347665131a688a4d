//! Attaches a volume to this host as a disk, and detaches it.
//!
//! `plan` holds the settings and the order of the steps. [`IscsiTarget`] and [`NvmeSubsystem`]
//! carry the steps out. The Proxmox VE plugin does the same in Perl, and the tests in `proxmox`
//! compare its commands with the plan.

mod iscsi;
mod nvme;
pub(crate) mod plan;
#[cfg(test)]
mod proxmox;

use uuid::Uuid;

pub use self::iscsi::IscsiTarget;
pub use self::nvme::NvmeSubsystem;
pub use self::plan::{Intent, nvme_io_timeout};
use crate::disk::Disk;
use crate::failure::{Failure, Outcome};

/// A volume that has at least one path.
#[derive(Debug)]
pub struct Attached {
    /// The device to use. Its I/O waits through outages.
    pub device: Disk,
    /// The cause for each portal that gave no path.
    pub failures: Vec<Failure>,
}

impl Attached {
    /// The device, if every portal gave a path.
    pub fn complete(self) -> Outcome<Disk> {
        self.failures
            .into_iter()
            .next()
            .map_or(Ok(self.device), Err)
    }
}

/// Separates the paths to `target` that work from the failures. It fails if no path works.
pub fn any_path<T>(target: &str, outcomes: Vec<Outcome<T>>) -> Outcome<(Vec<T>, Vec<Failure>)> {
    let mut working = Vec::new();
    let mut failures = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(path) => working.push(path),
            Err(failure) => failures.push(failure),
        }
    }
    if working.is_empty() {
        let causes: Vec<_> = failures
            .iter()
            .map(|failure| failure.message.as_str())
            .collect();
        let message = format!("cannot log in to {target}: {}", causes.join("; "));
        return Err(Failure {
            message,
            next: failures.into_iter().find_map(|failure| failure.next),
        });
    }
    Ok((working, failures))
}

fn wrong_disk(target: &str, volume: Uuid) -> Failure {
    Failure::new(format!(
        "the disk of {target} does not have the volume's id, {volume}"
    ))
    .next("check that no other md99 cluster uses the same portal or target name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_path_is_enough_and_without_one_every_cause_is_reported() {
        let refused = || Err(Failure::new("a refused"));
        let (working, failures) = any_path("tank", vec![refused(), Ok(2)]).unwrap();
        assert_eq!((working, failures.len()), (vec![2], 1));
        let failure = any_path(
            "tank",
            vec![refused(), Err(Failure::new("b is silent").next("wait"))],
        )
        .unwrap_err();
        assert_eq!(
            failure.message,
            "cannot log in to tank: a refused; b is silent"
        );
        assert_eq!(failure.next.as_deref(), Some("wait"));
    }
}

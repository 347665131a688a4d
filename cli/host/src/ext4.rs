//! ext4's superblock, the errors that it has recorded, and their repair. The kernel mounts a file
//! system with errors, but refuses to grow it.

use std::time::Duration;

use crate::Outcome;
use crate::disk::Disk;
use crate::package::Package;

/// The offsets of little-endian fields of the superblock, from the start of the disk, and flags in
/// their first bytes.
const MAGIC: usize = 1024 + 0x38;
const STATE: usize = 1024 + 0x3a;
const STATE_HAS_ERRORS: u8 = 0x2;
const INCOMPATIBLE_FEATURES: usize = 1024 + 0x60;
const FEATURE_NEEDS_REPLAY: u8 = 0x4;
const LABEL: usize = 1024 + 0x78;
const ERROR_COUNT: usize = 1024 + 0x194;

/// A check reads all metadata. One that takes longer is killed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The exit statuses of `e2fsck` for errors that it has corrected.
const CORRECTED: [i32; 3] = [1, 2, 3];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Clean,
    /// The journal has not been replayed, and may record an error.
    Unclean,
    Damaged,
}

impl State {
    /// `head` is the start of the disk.
    pub fn of(head: &[u8]) -> Self {
        let has = |offset: usize, flag: u8| head.get(offset).is_some_and(|byte| byte & flag != 0);
        if has(STATE, STATE_HAS_ERRORS)
            || (ERROR_COUNT..ERROR_COUNT + 4).any(|offset| has(offset, u8::MAX))
        {
            Self::Damaged
        } else if has(INCOMPATIBLE_FEATURES, FEATURE_NEEDS_REPLAY) {
            Self::Unclean
        } else {
            Self::Clean
        }
    }
}

/// Makes the repairs that need no decision, as at boot. Fails only if recorded errors remain.
pub async fn repair(disk: &Disk, state: State) -> Outcome {
    let options = match state {
        State::Clean => return Ok(()),
        State::Unclean => "-p",
        State::Damaged => "-pf",
    };
    let node = disk.node();
    let check = async {
        Package::E2fsprogs
            .tool("e2fsck")?
            .run_within(
                CHECK_TIMEOUT,
                &[options, &node.to_string_lossy()],
                &CORRECTED,
            )
            .await
    };
    match check.await {
        Ok(report) => {
            tracing::info!(
                device = disk.name(),
                "file system checked: {}",
                report.trim().replace('\n', "; ")
            )
        }
        Err(failure) if state == State::Damaged => return Err(failure),
        // The kernel replays the journal too, and may know features that this `e2fsck` does not.
        Err(failure) => tracing::warn!(device = disk.name(), "mounting without a check: {failure}"),
    }
    Ok(())
}

/// Whether the disk has a mounted ext4 that has recorded errors. It does no I/O on the disk.
pub fn has_recorded_errors(disk: &Disk) -> bool {
    let count = std::fs::read_to_string(format!("/sys/fs/ext4/{}/errors_count", disk.name()));
    count.is_ok_and(|count| count.trim() != "0")
}

/// The label of the ext4 that starts with `head`, or `None` if it is no ext4.
pub fn label(head: &[u8]) -> Option<&[u8]> {
    if head.get(MAGIC..MAGIC + 2)? != [0x53, 0xef] {
        return None;
    }
    head.get(LABEL..LABEL + 16)?.split(|byte| *byte == 0).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn superblock_tells_errors_from_an_unreplayed_journal() {
        let state = |fields: &[(usize, u8)]| {
            let mut head = vec![0; 4096];
            for (offset, byte) in fields {
                head[*offset] = *byte;
            }
            State::of(&head)
        };
        assert_eq!(
            state(&[(STATE, 1), (INCOMPATIBLE_FEATURES, 0xc2)]),
            State::Clean
        );
        assert_eq!(
            state(&[(STATE, 1), (INCOMPATIBLE_FEATURES, 0xc6)]),
            State::Unclean
        );
        assert_eq!(
            state(&[(STATE, 3), (INCOMPATIBLE_FEATURES, 0xc6)]),
            State::Damaged
        );
        assert_eq!(state(&[(STATE, 1), (ERROR_COUNT + 1, 1)]), State::Damaged);
    }
}

//! The settings with which a volume is attached, and the order of the steps. Nothing here does I/O.
//!
//! docs/initiators.md explains the settings to operators.

use std::collections::BTreeMap;
use std::time::Duration;

use proto_cluster::cluster::{LimitKind, QosOptions};

use crate::iscsiadm::Startup;

/// The gateway holds commands while the cluster is unavailable, and the kernel's default of 30 s
/// would fail them after a few retries. NOP-Out pings detect a dead gateway regardless of this
/// timeout.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// dm-multipath retries a command that times out, and multipathd waits this long for its own
/// commands.
pub(crate) const PATH_COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeouts and queue depths of a node record.
const SETTINGS: [(&str, &str); 8] = [
    // Queue I/O for as long as the gateway is away. The default fails it after 120 s, which shuts a
    // file system down.
    ("node.session.timeo.replacement_timeout", "-1"),
    ("node.session.reopen_max", "0"),
    ("node.conn[0].timeo.noop_out_interval", "5"),
    ("node.conn[0].timeo.noop_out_timeout", "15"),
    // A first login gives up after 20 s, and the caller decides whether to try again.
    ("node.conn[0].timeo.login_timeout", "10"),
    ("node.session.initial_login_retry_max", "2"),
    // The default of 32 commands cannot keep 15 disks busy. The gateway accepts 128 per session.
    ("node.session.queue_depth", "128"),
    ("node.session.cmds_max", "256"),
];

/// What differs with two gateways: a path must fail quickly, and dm-multipath queues the I/O
/// instead. Together, the two timeouts must exceed the volume's initiator timeout.
const PATH_SETTINGS: [(&str, &str); 2] = [
    ("node.session.timeo.replacement_timeout", "5"),
    ("node.conn[0].timeo.noop_out_timeout", "5"),
];

/// The settings of open-iscsi's node records, by name.
pub(crate) fn node_settings(
    is_multipath: bool,
    startup: Startup,
) -> BTreeMap<&'static str, &'static str> {
    let mut settings = BTreeMap::from(SETTINGS);
    if is_multipath {
        settings.extend(PATH_SETTINGS);
    }
    let startup = match startup {
        Startup::Automatic => "automatic",
        Startup::Manual => "manual",
    };
    settings.insert("node.startup", startup);
    settings
}

/// A step that prepares iSCSI logins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordStep {
    /// Comes first, so that a host without multipathd gets no records whose paths would fail I/O.
    ConfigureMultipath,
    WriteRecords,
    WriteCredentials,
}

pub(super) fn record_steps(is_multipath: bool) -> &'static [RecordStep] {
    use RecordStep::*;
    if is_multipath {
        &[ConfigureMultipath, WriteRecords, WriteCredentials]
    } else {
        &[WriteRecords, WriteCredentials]
    }
}

/// A step from node records to SCSI disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginStep {
    LogIn,
    /// Precedes every change to a disk, which may belong to another cluster's volume of the same
    /// name.
    CheckSerial,
    /// dm-multipath takes a disk's WWID from udev.
    AwaitUdev,
}

pub(super) const LOGIN_STEPS: [LoginStep; 3] = [
    LoginStep::LogIn,
    LoginStep::CheckSerial,
    LoginStep::AwaitUdev,
];

/// How a volume's SCSI disks become its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// The only disk is the device.
    Plain,
    /// The host's multipathd takes even the only disk, which can then be used only through its map.
    Claimed,
    /// A map joins the paths through two gateways.
    Multipath,
}

/// What is known of a volume's disks after the login.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Found {
    /// The volume has two gateways, even if only one has answered.
    pub is_multipath: bool,
    pub has_map: bool,
    /// This login has created a disk.
    pub is_new: bool,
}

impl Found {
    /// The layout, or `None` if multipathd's settings decide between `Plain` and `Claimed`.
    pub(super) fn layout(self) -> Option<Layout> {
        if self.is_multipath {
            Some(Layout::Multipath)
        } else if self.has_map {
            Some(Layout::Claimed)
        } else if self.is_new {
            None
        } else {
            // An older disk may be mounted, and systemd would unmount it if it became a path.
            Some(Layout::Plain)
        }
    }
}

/// A step from SCSI disks to the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeviceStep {
    /// Turns the session's recovery timeout off, and sets [`COMMAND_TIMEOUT`].
    QueueInSession,
    /// Without md99's settings, a map would fail I/O during an outage.
    ConfigureMultipath,
    /// Sets [`PATH_COMMAND_TIMEOUT`].
    SetPathTimeout,
    /// Adds each disk that is in no map, and waits for the map.
    JoinPaths,
}

pub(super) fn device_steps(layout: Layout) -> &'static [DeviceStep] {
    use DeviceStep::*;
    match layout {
        Layout::Plain => &[QueueInSession],
        Layout::Claimed => &[ConfigureMultipath, SetPathTimeout, JoinPaths],
        Layout::Multipath => &[SetPathTimeout, JoinPaths],
    }
}

/// Why an iSCSI volume is detached. Each intent refuses a device that is mounted, held or open for
/// writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// The host will log in again, so dm-multipath keeps the volume's WWID.
    Pause,
    /// The host no longer needs the volume.
    Remove,
    /// Like `Remove`, for a volume whose I/O has been failed. A map that is still open goes when it
    /// is closed.
    Abandon,
}

/// A step that detaches an iSCSI volume, or reverts an earlier step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetachStep {
    CheckMap,
    /// The host's LVM may have taken a path before the map existed.
    CheckPaths,
    /// The last path may fail at any moment, and udev's reads would then keep the map open for
    /// ever. This follows the checks, because it would fail the I/O of a map that is in use.
    StopQueueing,
    /// While multipathd knows the WWID, it may recreate the map.
    ForgetWwid,
    RemoveMap,
    RemoveMapWhenClosed,
    LogOut,
    RestoreWwid,
    RestoreQueueing,
}

pub(super) fn detach_steps(has_map: bool, intent: Intent) -> &'static [DetachStep] {
    use DetachStep::*;
    if !has_map {
        return &[CheckPaths, LogOut];
    }
    match intent {
        Intent::Pause => &[CheckMap, CheckPaths, StopQueueing, RemoveMap, LogOut],
        Intent::Remove => &[
            CheckMap,
            CheckPaths,
            StopQueueing,
            ForgetWwid,
            RemoveMap,
            LogOut,
        ],
        Intent::Abandon => &[
            CheckMap,
            CheckPaths,
            StopQueueing,
            ForgetWwid,
            RemoveMapWhenClosed,
            LogOut,
        ],
    }
}

/// The steps that follow the failure of a step. A map that stays must survive the next outage and
/// the next boot.
pub(super) fn undo_steps(failed: DetachStep, intent: Intent) -> &'static [DetachStep] {
    use DetachStep::*;
    match (failed, intent) {
        (ForgetWwid | RemoveMap, Intent::Remove) => &[RestoreWwid, RestoreQueueing],
        (RemoveMap, Intent::Pause) => &[RestoreQueueing],
        _ => &[],
    }
}

/// Linux's default timeout of an NVMe command. When a command exceeds it, the kernel reconnects and
/// repeats all commands.
const NVME_IO_TIMEOUT: Duration = Duration::from_secs(30);
/// The commands that a host with deep queues has in flight, and the largest size of each.
const NVME_QUEUED_COMMANDS: u64 = 4096;
const NVME_COMMAND_BYTES: u64 = 1 << 20;

/// The timeout within which full NVMe queues drain under these limits, or `None` without limits.
///
/// It is no longer than necessary, because deleting a controller waits this long for a command that
/// was lost.
pub fn nvme_io_timeout(qos: &QosOptions) -> Option<Duration> {
    let drain_s = |(kind, rate): (&LimitKind, &u64)| {
        let cost = if kind.is_bandwidth() {
            NVME_COMMAND_BYTES
        } else {
            1
        };
        (NVME_QUEUED_COMMANDS * cost).div_ceil((*rate).max(1))
    };
    let longest_s = qos.limits.iter().map(drain_s).max()?;
    Some(COMMAND_TIMEOUT.min(NVME_IO_TIMEOUT + Duration::from_secs(longest_s)))
}

/// A step that attaches an NVMe volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NvmeStep {
    /// Deletes the controllers at former gateways, unless the disk would go with them.
    DeleteFormerPaths,
    /// Creates the missing controllers, and makes the existing ones queue I/O during an outage too.
    Connect,
}

/// `follows_move` is true if the caller knows all of the volume's current portals.
pub(super) fn nvme_steps(follows_move: bool) -> &'static [NvmeStep] {
    use NvmeStep::*;
    // A former gateway's controller may have the id that the new gateway assigns, so it goes first
    // where it can.
    if follows_move {
        &[DeleteFormerPaths, Connect, DeleteFormerPaths]
    } else {
        &[Connect]
    }
}

#[cfg(test)]
mod tests {
    use super::DetachStep::*;
    use super::*;

    const INTENTS: [Intent; 3] = [Intent::Pause, Intent::Remove, Intent::Abandon];

    #[test]
    fn single_session_queues_io_and_a_path_fails_it_quickly() {
        let [single, path] =
            [false, true].map(|is_multipath| node_settings(is_multipath, Startup::Manual));
        let timeout = "node.session.timeo.replacement_timeout";
        assert_eq!((single[timeout], path[timeout]), ("-1", "5"));
        assert!(
            single.keys().eq(path.keys()),
            "an update must replace every setting of the other layout"
        );
        assert_eq!(
            node_settings(false, Startup::Automatic)["node.startup"],
            "automatic"
        );
    }

    #[test]
    fn only_a_new_single_disk_is_offered_to_multipathd() {
        let old = Found::default();
        assert_eq!(old.layout(), Some(Layout::Plain));
        assert_eq!(
            Found {
                is_new: true,
                ..old
            }
            .layout(),
            None
        );
        assert_eq!(
            Found {
                has_map: true,
                ..old
            }
            .layout(),
            Some(Layout::Claimed)
        );
        assert_eq!(
            Found {
                is_multipath: true,
                ..old
            }
            .layout(),
            Some(Layout::Multipath)
        );
    }

    #[test]
    fn map_and_paths_are_checked_before_any_change() {
        for intent in INTENTS {
            assert!(
                detach_steps(true, intent).starts_with(&[CheckMap, CheckPaths]),
                "{intent:?}"
            );
            assert_eq!(detach_steps(false, intent), [CheckPaths, LogOut]);
        }
    }

    #[test]
    fn map_stops_queueing_and_is_removed_before_the_logout() {
        for intent in INTENTS {
            let steps = detach_steps(true, intent);
            assert!(
                matches!(
                    steps,
                    [
                        _,
                        _,
                        StopQueueing,
                        ..,
                        RemoveMap | RemoveMapWhenClosed,
                        LogOut
                    ]
                ),
                "{steps:?}"
            );
        }
    }

    #[test]
    fn only_a_pause_keeps_the_wwid() {
        assert_eq!(
            INTENTS.map(|intent| detach_steps(true, intent).contains(&ForgetWwid)),
            [false, true, true]
        );
    }

    #[test]
    fn map_that_stays_gets_back_what_it_has_lost() {
        for intent in [Intent::Pause, Intent::Remove] {
            let steps = detach_steps(true, intent);
            let undo = undo_steps(RemoveMap, intent);
            assert!(undo.contains(&RestoreQueueing));
            assert_eq!(undo.contains(&RestoreWwid), steps.contains(&ForgetWwid));
            assert!(
                [CheckMap, CheckPaths, LogOut]
                    .iter()
                    .all(|failed| undo_steps(*failed, intent).is_empty())
            );
        }
    }

    #[test]
    fn abandoned_map_never_queues_again() {
        let steps = detach_steps(true, Intent::Abandon);
        assert!(
            steps
                .iter()
                .all(|failed| undo_steps(*failed, Intent::Abandon).is_empty())
        );
    }

    #[test]
    fn nvme_timeout_covers_the_tightest_limit() {
        let timeout_s = |limits: &[(LimitKind, u64)]| {
            let qos = QosOptions {
                limits: limits.iter().copied().collect(),
                burst_ms: 0,
            };
            nvme_io_timeout(&qos).map(|timeout| timeout.as_secs())
        };
        assert_eq!(timeout_s(&[]), None);
        assert_eq!(timeout_s(&[(LimitKind::Iops, 100_000)]), Some(31));
        assert_eq!(
            timeout_s(&[(LimitKind::Iops, 64), (LimitKind::WriteBandwidth, 4 << 20)]),
            Some(30 + 1024)
        );
        assert_eq!(
            timeout_s(&[(LimitKind::Bandwidth, 4096)]),
            Some(COMMAND_TIMEOUT.as_secs())
        );
    }

    #[test]
    fn nvme_path_is_deleted_only_if_all_portals_are_known() {
        assert_eq!(nvme_steps(false), [NvmeStep::Connect]);
        assert!(nvme_steps(true).ends_with(&[NvmeStep::Connect, NvmeStep::DeleteFormerPaths]));
    }
}

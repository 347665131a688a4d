//! The values in a request that a user can get wrong.

use proto_base::catalogue::MAX_SNAPSHOTS;
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE, MAX_MIRRORS, MAX_REPLICAS};
use proto_base::size::show_exactly;

use super::Explanation;
use super::explanation::invalid;
use crate::cluster::{
    INITIATOR_TIMEOUTS_SECS, LimitKind, MAX_BACKUP_TEXT, MAX_GROUP_VOLUMES, MAX_HOLD_MS,
    MAX_LABEL_BYTES, MAX_LABELS, MAX_SHARE_NETWORKS, MIN_JOB_LIMIT, MIN_SHARE_BYTES,
    NODE_TIMEOUTS_MS, NextStep, RequestSetting, SHARE_PORTS, Schedule, TokenSpec,
};
use crate::wall_clock::utc;

const INTERVAL_RANGE: &str = "must be from 10 seconds to 366 days";

/// A value that a user has chosen, and that is out of range or does not fit the others.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum BadValue {
    // A volume's layout.
    SizeZero,
    SizeUnaligned { size: u64 },
    SizeShrinks { size: u64, current: u64 },
    SizeAboveStripe { stripes: usize, most: u64 },
    SizeBelowOrigin { size: u64, snapshot: String, least: u64 },
    MirrorSize { size: u64 },
    FileMirrorSize { size: u64, most: u64 },
    Replicas { replicas: u32 },
    Stripes { stripes: u32 },
    ChunkSize { size: u32, most: u32 },
    MinInSync { minimum: u32, replicas: u32 },
    ChangedMinInSync { minimum: u32, replicas: u32 },

    // A volume's name and options.
    UnderscoreInName,
    LabelCount { count: usize },
    LabelBytes { bytes: usize },
    AccessEntry { volume: String, error: String },
    NodeTimeout,
    InitiatorTimeout,
    PartnerIsOwner,
    FloatingIpOfNoHost,
    FloatingIpForNvme { volume: String },
    LogicalBlockSize,
    Rate { kind: LimitKind, rate: u64 },
    BurstTooLong,
    BurstWithoutLimit,
    ResyncLimit { least: u64 },
    KeySlotsOfPlainVolume,
    NoKeySlot,
    KeySlot,

    // Shares.
    NotAShare { volume: String },
    ShareNeedsWritableNvme,
    ShareSize,
    ShareNetworks,
    ShareCount,

    // Snapshots and the trash.
    GroupSize { count: usize },
    VolumeTwiceInGroup,
    SnapshotCount { count: usize },
    HoldTime,
    ScheduleInterval,
    KeepsNothing,
    KeepsTooMany { kept: u64 },
    LockEnd { now_unix_ms: u64 },
    LockEndOfToken { token: String, latest_unix_ms: u64 },
    TrashTime,

    // Backups.
    Interval { field: &'static str },
    BackupText { field: &'static str },
    BackupName { most_bytes: usize },
    JobLimit,
    /// A client finds this before it sends the request.
    UnsentJobLimit,
    RestoreLimit { least: u64 },

    // Pools and disks.
    PoolName { most: usize },
    LvmLocation { location: String },
    DirectoryLocation { location: String },
    CapacityOfVolumeGroup,
    DiskName { field: &'static str, most_bytes: usize },
    RelativeDevice,

    // The cluster's settings.
    HealingTime { field: &'static str },
    RebuildLimit { least: u64 },
    BackgroundShare,
    ShutdownWait,
    FeatureLevel,
    Voters { most: usize },
    NotifierDelay,
    NotifierHeartbeat,
    NotifierGet,
    MuteDuration,
    MutedFinding,
    JoinTokenUses,
    JoinTokenLifetime,
    ServerNameCount { count: usize, most: usize },
    ServerName { name: String },
}

impl BadValue {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::SizeZero => invalid("size", "is 0"),
            Self::SizeUnaligned { size } => invalid(
                "size",
                format!("{size} bytes is not a multiple of {BLOCK_SIZE}"),
            ),
            Self::SizeShrinks { size, current } => invalid(
                "size",
                format!(
                    "{size} bytes is less than the volume's {current}, and volumes do not shrink"
                ),
            ),
            Self::SizeAboveStripe { stripes, most } => invalid(
                "size",
                format!(
                    "a volume of {stripes} mirrors holds at most {} TiB",
                    most >> 40
                ),
            ),
            Self::SizeBelowOrigin {
                size,
                snapshot,
                least,
            } => {
                let why = format!(
                    "{} is smaller than {snapshot}, which has {}",
                    show_exactly(size),
                    show_exactly(least)
                );
                invalid("size", why).step(NextStep::UseLargerSize)
            }
            Self::MirrorSize { size } => invalid(
                "size",
                format!("a mirror would have {size} bytes, at most {MAX_MIRROR_SIZE} are allowed"),
            ),
            Self::FileMirrorSize { size, most } => {
                let why = format!(
                    "a mirror would have {} GiB, but at most {} GiB fit in a directory pool",
                    size.div_ceil(1 << 30),
                    most >> 30
                );
                invalid("size", why).step(NextStep::UseMoreStripes)
            }
            Self::Replicas { replicas } => invalid(
                "replicas",
                format!("{replicas} is not from 1 to {MAX_REPLICAS}"),
            ),
            Self::Stripes { stripes } => invalid(
                "stripes",
                format!("{stripes} is not from 1 to {MAX_MIRRORS}"),
            ),
            Self::ChunkSize { size, most } => invalid(
                "chunk size",
                format!("{size} is not a power of two from {BLOCK_SIZE} to {most}"),
            ),
            Self::MinInSync { minimum, replicas } => invalid(
                "min-in-sync",
                format!("{minimum} is not from 1 to {replicas}"),
            ),
            Self::ChangedMinInSync { minimum, replicas } => invalid(
                "min-in-sync",
                format!("{minimum} is not from 1 to the number of replicas, {replicas}"),
            ),
            Self::UnderscoreInName => invalid(
                "volume name",
                "contains '_', which iSCSI names do not allow; use '-' instead",
            ),
            Self::LabelCount { count } => invalid(
                "labels",
                format!("there would be {count}, at most {MAX_LABELS} are allowed"),
            ),
            Self::LabelBytes { bytes } => invalid(
                "labels",
                format!(
                    "the keys and values would have {bytes} bytes, at most {MAX_LABEL_BYTES} are allowed"
                ),
            ),
            Self::AccessEntry { volume, error } => {
                invalid(format!("access list of volume {volume}"), error)
            }
            Self::NodeTimeout => {
                let (least, most) = NODE_TIMEOUTS_MS.into_inner();
                invalid("node timeout", format!("must be {least} to {most} ms"))
            }
            Self::InitiatorTimeout => {
                let (least, most) = INITIATOR_TIMEOUTS_SECS.into_inner();
                invalid(
                    "initiator-timeout",
                    format!("must be from {least} to {most} seconds"),
                )
            }
            Self::PartnerIsOwner => {
                invalid("partner", "is also the owner; name two different gateways")
            }
            Self::FloatingIpOfNoHost => {
                invalid("floating-ip", "is not the address of a single host")
            }
            Self::FloatingIpForNvme { volume } => {
                let why = "is only for iSCSI, because NVMe hosts change paths by themselves; use a second gateway instead";
                invalid("floating-ip", why).step(NextStep::DropFloatingIp { volume })
            }
            Self::NotAShare { volume } => {
                invalid("share", format!("volume {volume} is not a share"))
            }
            Self::ShareNeedsWritableNvme => invalid(
                "share",
                "needs a volume that is writable and has the protocol nvme",
            ),
            Self::ShareSize => invalid(
                "size",
                format!("must be at least {} MiB for a share", MIN_SHARE_BYTES >> 20),
            ),
            Self::ShareNetworks => invalid(
                "allow",
                format!("lists more than {MAX_SHARE_NETWORKS} networks; give wider ones"),
            ),
            Self::ShareCount => invalid(
                "share",
                format!(
                    "exceeds the limit of {}, which counts the trash",
                    SHARE_PORTS.len()
                ),
            ),
            Self::LogicalBlockSize => invalid("logical block size", "must be absent or 4096"),
            Self::Rate { kind, rate } => {
                let (least, most) = kind.range().into_inner();
                invalid(
                    kind.flag(),
                    format!("{rate} a second is not between {least} and {most}"),
                )
            }
            Self::BurstTooLong => invalid("burst", "the longest burst is 24 hours"),
            Self::BurstWithoutLimit => {
                invalid("burst", "a burst needs a limit on IOPS or bandwidth")
            }
            Self::ResyncLimit { least } => invalid(
                "resync-limit",
                format!("less than {} KiB a second", least >> 10),
            ),
            Self::KeySlotsOfPlainVolume => invalid("key slots", "the volume is not encrypted"),
            Self::NoKeySlot => invalid(
                "key slots",
                "an encrypted volume needs at least one, and a generation",
            ),
            Self::KeySlot => invalid(
                "key slots",
                "a slot's number is repeated, or its number or cost is out of range",
            ),
            Self::GroupSize { count } => invalid(
                "volumes",
                format!("{count} is not from 1 to {MAX_GROUP_VOLUMES}"),
            ),
            Self::VolumeTwiceInGroup => invalid("volumes", "a volume is named twice"),
            Self::SnapshotCount { count } => invalid(
                "snapshots",
                format!("{count} is not from 1 to {MAX_SNAPSHOTS}"),
            ),
            Self::HoldTime => invalid("hold time", format!("must be from 1 to {MAX_HOLD_MS} ms")),
            Self::ScheduleInterval => setting(RequestSetting::Interval, INTERVAL_RANGE),
            Self::KeepsNothing => setting(RequestSetting::Retention, "keeps nothing"),
            Self::KeepsTooMany { kept } => setting(
                RequestSetting::Retention,
                format!(
                    "keeps {kept} snapshots, at most {} are allowed",
                    Schedule::MAX_KEPT
                ),
            ),
            Self::LockEnd { now_unix_ms } => {
                let now = utc(now_unix_ms);
                setting(
                    RequestSetting::LockEnd,
                    format!(
                        "must be within the next 100 years, and the leader's clock shows {now}"
                    ),
                )
            }
            Self::LockEndOfToken {
                token,
                latest_unix_ms,
            } => {
                let latest = utc(latest_unix_ms);
                setting(
                    RequestSetting::LockEnd,
                    format!(
                        "must be no later than {latest}, which is the limit of API token {token}"
                    ),
                )
            }
            Self::TrashTime => invalid("the time in the trash", "must be at most 366 days"),
            Self::Interval { field } => invalid(field, INTERVAL_RANGE),
            Self::BackupText { field } => invalid(
                field,
                format!("must have 1 to {MAX_BACKUP_TEXT} bytes, and no control character"),
            ),
            Self::BackupName { most_bytes } => {
                invalid("backup name", format!("is longer than {most_bytes} bytes"))
            }
            Self::JobLimit => setting(
                RequestSetting::JobLimit,
                format!("is less than {} KiB a second", MIN_JOB_LIMIT >> 10),
            ),
            Self::UnsentJobLimit => setting(
                RequestSetting::JobLimit,
                format!("must be at least {} KiB a second", MIN_JOB_LIMIT >> 10),
            ),
            Self::RestoreLimit { least } => invalid(
                "bandwidth limit",
                format!("must be at least {} KiB/s", least >> 10),
            ),
            Self::PoolName { most } => invalid(
                "pool name",
                format!(
                    "may have at most {most} characters, and may not end like a disk's name, `.N`"
                ),
            ),
            Self::LvmLocation { location } => invalid(
                "pool",
                format!("{location:?} is not VG or VG/THINPOOL, as `vgs` and `lvs` print them"),
            ),
            Self::DirectoryLocation { location } => invalid(
                "pool",
                format!("{location:?} is not an absolute directory below /"),
            ),
            Self::CapacityOfVolumeGroup => {
                invalid("capacity", "a volume group's capacity is that of its disks")
            }
            Self::DiskName { field, most_bytes } => invalid(
                field,
                format!("needs a name of 1 to {most_bytes} printable bytes"),
            ),
            Self::RelativeDevice => {
                invalid("the new device", "needs an absolute path, such as /dev/sdg")
            }
            Self::HealingTime { field } => invalid(field, "must be from 1 second to 10 years"),
            Self::RebuildLimit { least } => invalid(
                "rebuild-limit",
                format!("must be at least {} KiB/s", least >> 10),
            ),
            Self::BackgroundShare => invalid("background-share", "must be from 1 to 100 percent"),
            Self::ShutdownWait => invalid("shutdown-wait", "must be from 1 second to 20 minutes"),
            Self::FeatureLevel => invalid("level", "must be 2 or higher"),
            Self::Voters { most } => invalid("voters", format!("must be 1 to {most} members")),
            Self::NotifierDelay => invalid("the delay", "must be from 3 seconds to 1 hour"),
            Self::NotifierHeartbeat => invalid("the heartbeat", "must be from 1 second to 7 days"),
            Self::NotifierGet => invalid(
                "a GET heartbeat",
                "needs a webhook and the time between two heartbeats",
            ),
            Self::MuteDuration => invalid("a mute's duration", "must be from 1 second to 366 days"),
            Self::MutedFinding => invalid(
                "the finding",
                "cannot be muted, because it is a lost quorum or is too long",
            ),
            Self::JoinTokenUses => invalid(
                "token uses",
                format!("must be from 1 to {}", TokenSpec::MAX_USES),
            ),
            Self::JoinTokenLifetime => {
                invalid("token lifetime", "must be from 1 second to 365 days")
            }
            Self::ServerNameCount { count, most } => invalid(
                "certificate",
                format!("it needs 1 to {most} names, not {count}"),
            ),
            Self::ServerName { name } => invalid(
                "certificate",
                format!("{name:.64} is neither a host name nor an IP address"),
            ),
        }
    }
}

/// Refuses a value whose name depends on the interface.
fn setting(setting: RequestSetting, why: impl std::fmt::Display) -> Explanation {
    let (stored, neutral) = setting.names();
    Explanation {
        bare_cause: Some(format!("{neutral}: {why}")),
        ..invalid(stored, why).step(NextStep::CorrectSetting { setting })
    }
}

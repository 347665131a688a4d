//! What the sender of a failed request should do, as data. The CLI, the REST API and the CSI driver
//! each word it.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The next step after a failed request. Its JSON form is part of the wire protocol and of the REST
/// API, so a released step keeps its name and its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
#[rustfmt::skip]
pub enum NextStep {
    // Any request.
    /// The cause may pass by itself.
    Retry,
    /// The same request fails again until the cause is removed.
    RemoveCause,
    CheckStatus,
    /// `tried` has the addresses that gave no answer.
    CheckQuorum { tried: Option<String> },
    /// The configured members belong to another cluster.
    CheckClusterFile,
    CorrectRequest,
    CorrectSetting { setting: RequestSetting },
    ChooseName,
    /// Look up what exists, in the cluster or in one volume.
    List { objects: Objects, volume: Option<String> },
    /// A limit on the number of these objects is reached.
    RemoveSome { objects: Objects },

    // Identities and tokens.
    UseAdminIdentity,
    UseOtherToken,
    RaiseQuota { token: String },
    GetJoinToken,
    /// Join as a new host, with an empty directory.
    Rejoin,
    AddAdmin,
    EnableTls,
    SetClock,

    // Versions.
    FinishUpgrade,
    UpgradeGateway { gateway: String },
    UpgradeVolume { volume: String },

    // Nodes and space.
    /// With `can_shrink`, a request for a smaller size may fit.
    FreeSpace { can_shrink: bool },
    StartNodes,
    StartNode { node: String },
    ShowNode { node: String },
    /// A request for only `replicas` would fit.
    AddNodes { replicas: Option<u32> },
    /// Add a node, or give the volume fewer replicas.
    MakeRoom { volume: String },
    LowerReplicas { volume: String, replicas: u32 },
    UseMoreStripes,
    UseFewerStripes,
    UseLargerSize,
    /// The volume grows later, unless it is resized to its present size.
    AwaitResize { volume: String, size_bytes: u64 },
    /// The volume grows once its replicas have moved.
    AwaitMoves { volume: String },
    /// Ask for at most `largest_bytes`, add a pool, or copy the volume to a wider stripe.
    Widen { volume: String, largest_bytes: u64 },
    ResizeAsAdmin { volume: String },
    Drain { node: String, pool: Option<String> },
    EndMaintenance { node: String },

    // Gateways.
    AddGateway,
    StartGateway,
    StartSecondGateway,
    /// The cluster does not choose a remote gateway by itself.
    NameGateway,
    UseNvmeGateway,
    SetPortal { gateway: String },
    DropFloatingIp { volume: String },
    /// Serve a gateway's volumes elsewhere.
    MoveExports,
    /// The gateway cannot be asked whether the volume is in use.
    ReachGateway { volume: String },

    // Hosts.
    Unexport { volume: String, gateway: String },
    /// The volume's owner is down.
    StartOwner { volume: String, gateway: String },
    /// A program has the volume open.
    AwaitClose,
    LogOut { volume: String },
    AllowInitiator { volume: String },
    RevokeInitiator { initiator: String },
    /// Repeat the import or the restore, or serve the volume as it is.
    CompleteVolume,

    // Snapshots.
    AwaitLock,
    DeleteWithSnapshots { volume: String },
    ChooseSnapshot,
    Flatten { volume: String },
    AwaitRestore { volume: String },
    ChangeSchedule { volume: String },

    // Backups and standbys.
    AwaitJob { job: Uuid },
    /// Give a running gateway the repository. `gateway` has it, but is down.
    AddRepository { gateway: Option<String> },
    NameRepository,
    DeleteBackup,
    Promote { volume: String },
    FinishDemotion { volume: String },
    Unprotect { volume: String },
    /// Following would overwrite a volume, which may be the primary.
    ConfirmOverwrite { is_primary: bool },
}

impl NextStep {
    /// Lists objects of the whole cluster.
    pub fn list(objects: Objects) -> Self {
        Self::List {
            objects,
            volume: None,
        }
    }

    /// Lists objects of one volume.
    pub fn list_of(objects: Objects, volume: impl Into<String>) -> Self {
        Self::List {
            objects,
            volume: Some(volume.into()),
        }
    }
}

/// What a [`NextStep`] lists or removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Objects {
    Volumes,
    Snapshots,
    Initiators,
    Sessions,
    Nodes,
    Gateways,
    Repositories,
    Jobs,
    ApiTokens,
    JoinTokens,
    Admins,
}

/// A value in a request that each interface spells in its own way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestSetting {
    /// The end of a snapshot's or a backup's lock.
    LockEnd,
    /// A schedule's interval.
    Interval,
    /// How many snapshots a schedule keeps.
    Retention,
    /// A job's bandwidth limit.
    JobLimit,
}

impl RequestSetting {
    /// The setting's name in a refusal's sentence, which raft stores, and its name for every
    /// reader.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::LockEnd => ("--keep-until", "the lock's end"),
            Self::Interval => ("--every", "the interval"),
            Self::Retention => ("schedule", "schedule"),
            Self::JobLimit => ("--limit", "the bandwidth limit"),
        }
    }
}

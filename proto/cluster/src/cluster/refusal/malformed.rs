//! Requests that break the protocol.

use proto_base::id::{ReplicaId, VolumeId};

use super::Explanation;
use super::explanation::invalid;
use crate::check::BadMessage;
use crate::cluster::Principal;

/// A request that no correct program sends, or a plan that does not fit its volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub enum Malformed {
    /// A field that its own parser or check has refused.
    Field(BadMessage),
    Missing { field: &'static str },
    TooMany { field: &'static str, most: usize },
    NotUuid { field: &'static str },
    ClusterHeader { header: &'static str },
    ReusedRequestId,
    TokenTwice,
    SoftwareTwice,
    Events,
    Renewals { count: usize, most: usize },

    // Members.
    ChangeOfVoters,
    MemberIds,
    Duplicates,
    PoolOfOtherNode { pool: String },
    AdoptionWithoutNode,
    Address { most_bytes: usize },
    PublicKey { name: String },
    ServerKey { error: String },
    Certificate { expected: Principal },
    TokenHash,

    // Recovery.
    Superblock,
    Catalogue { volume: VolumeId, error: String },
    MetadataWithoutMember { member: String },

    // Plans and in-sync sets.
    UnplacedClone,
    UnplacedRestore,
    PlannedStripes { mirrors: usize, stripes: u32 },
    PlannedSize { index: u32, planned: u64, size: u64 },
    PlannedTwice { replica: ReplicaId },
    EmptyPlan,
    EmptySet,
    UnsortedSet,
    AwaitedInSet,

    // A gateway's reports.
    ReportForLeader,
    ReportOfUnknownCatalogue { version: u64 },
    ReportOfOtherWork,
    ReportOfOtherVolume,
    ReportWithoutUpdate,
    TooManyFindings,
}

impl Malformed {
    pub(super) fn explain(self) -> Explanation {
        match self {
            Self::Field(bad) => invalid(bad.field, bad.why),
            Self::Missing { field } => invalid(field, "is missing"),
            Self::TooMany { field, most } => invalid(field, format!("at most {most} are allowed")),
            Self::NotUuid { field } => invalid(field, "is not a UUID"),
            Self::ClusterHeader { header } => invalid(header, "is not the UUID of a cluster"),
            Self::ReusedRequestId => invalid("request id", "was already used for another request"),
            Self::TokenTwice => invalid("request", "names its API token twice"),
            Self::SoftwareTwice => invalid("request", "states its software twice"),
            Self::Events => invalid("events", "are too many, or one has an invalid text"),
            Self::Renewals { count, most } => invalid(
                "sessions",
                format!("{count} of them, at most {most} are allowed"),
            ),
            Self::ChangeOfVoters => invalid("request", "only the leader changes the voters"),
            Self::MemberIds => invalid(
                "members",
                "the cluster has none, or their ids are out of range",
            ),
            Self::Duplicates => invalid(
                "duplicates",
                "must be the observer's own report of distinct members",
            ),
            Self::PoolOfOtherNode { pool } => {
                invalid("pool", format!("{pool} is reported by another node"))
            }
            Self::AdoptionWithoutNode => invalid("join", "only a storage node can adopt pools"),
            Self::Address { most_bytes } => {
                invalid("address", format!("at most {most_bytes} bytes are allowed"))
            }
            Self::PublicKey { name } => {
                invalid("key", format!("the public key of {name} is invalid"))
            }
            Self::ServerKey { error } => invalid("certificate", format!("invalid key: {error}")),
            Self::Certificate { expected } => {
                invalid("certificate", format!("is not for {expected}"))
            }
            Self::TokenHash => invalid("hash", "must have 32 bytes"),
            Self::Superblock => invalid("superblock", "is damaged"),
            Self::Catalogue { volume, error } => invalid(format!("volume {volume}"), error),
            Self::MetadataWithoutMember { member } => invalid(
                "recovered metadata",
                format!("does not describe a cluster with member {member}"),
            ),
            Self::UnplacedClone => invalid("clone", "has no placement"),
            Self::UnplacedRestore => invalid("restore", "has no placement"),
            Self::PlannedStripes { mirrors, stripes } => {
                invalid("plan", format!("{mirrors} mirrors for {stripes} stripes"))
            }
            Self::PlannedSize {
                index,
                planned,
                size,
            } => invalid(
                "plan",
                format!("mirror {index} has {planned} of {size} bytes"),
            ),
            Self::PlannedTwice { replica } => invalid("plan", format!("replica {replica} twice")),
            Self::EmptyPlan => invalid("plan", "changes nothing, or leaves no replica"),
            Self::EmptySet => invalid("set members", "the last one is never removed"),
            Self::UnsortedSet => invalid("set members", "are not sorted, or not distinct"),
            Self::AwaitedInSet => invalid("set members", "are awaited too"),
            Self::ReportForLeader => invalid("report", "is for the leader, not for the log"),
            Self::ReportOfUnknownCatalogue { version } => {
                invalid("report", format!("there is no catalogue version {version}"))
            }
            Self::ReportOfOtherWork => invalid("report", "does not fit the job"),
            Self::ReportOfOtherVolume => {
                invalid("report", "is about a volume that the job does not write")
            }
            Self::ReportWithoutUpdate => invalid("report", "follows no update"),
            Self::TooManyFindings => invalid("report", "has too many findings"),
        }
    }
}

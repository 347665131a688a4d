//! What one surviving member reports for a recovery.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use node_metadata::Metadata;
use node_store::replica::superblock::Superblock;
use node_store::store::VolumeDescriptor;
use node_store::store::offline::Label;
use proto_base::catalogue::Catalogue;
use proto_base::id::NodeId;
use proto_cluster::check::{BadMessage, check_name};
use proto_cluster::cluster::{Malformed, Member, Refusal, Refused};
use proto_grpc::convert::{optional, unless_default};
use proto_grpc::pb;

use super::survey::Labelled;

/// A member that answers.
#[derive(Clone, Debug)]
pub struct Survivor {
    pub member: Member,
    /// The members that it knew when it entered the cluster.
    pub known: Vec<Member>,
    /// What it has applied. It has no cluster if the member has lost its log.
    pub metadata: Metadata,
    pub term: u64,
    pub replicas: Vec<FoundReplica>,
    /// The pools and replicas that it could not read.
    pub problems: Vec<String>,
}

/// A replica in one of a node's pools.
#[derive(Clone, Debug)]
pub struct FoundReplica {
    pub node: NodeId,
    pub pool: String,
    pub label: Label,
}

impl Labelled for FoundReplica {
    fn label(&self) -> &Label {
        &self.label
    }
}

impl From<Survivor> for pb::InspectReply {
    fn from(mut survivor: Survivor) -> Self {
        // A catalogue is large, and a node may have 32 replicas of one volume, so only the newest
        // is sent.
        survivor.replicas.sort_by_key(|it| {
            Reverse(
                it.label
                    .catalogue
                    .as_ref()
                    .map(|catalogue| catalogue.version),
            )
        });
        let mut sent = BTreeSet::new();
        let volume = |it: VolumeDescriptor| pb::FoundVolume {
            name: it.name,
            size: it.size_bytes,
            chunk_size: it.chunk_bytes,
            stripe_width: it.stripe_width,
            stripe_position: it.stripe_position,
            replicas: it.replicas,
            logical_block_bytes: it.logical_block_bytes,
            encryption: unless_default(it.encryption),
        };
        let replica = |FoundReplica { pool, label, .. }| pb::FoundReplica {
            pool,
            superblock: label.superblock.encode(),
            catalogue: match label.catalogue {
                Some(catalogue) if sent.insert(label.superblock.ids.volume) => catalogue.encode(),
                _ => Vec::new(),
            },
            volume: label.volume.map(volume),
        };
        Self {
            member: Some(survivor.member.into()),
            known: survivor.known.into_iter().map(Into::into).collect(),
            metadata: survivor.metadata.encode(),
            term: survivor.term,
            replicas: survivor.replicas.into_iter().map(replica).collect(),
            problems: survivor.problems,
        }
    }
}

impl TryFrom<pb::InspectReply> for Survivor {
    type Error = Refusal;

    fn try_from(pb: pb::InspectReply) -> Result<Self, Refusal> {
        let member = Member::try_from(pb.member.unwrap_or_default())?;
        let volume = |it: pb::FoundVolume| {
            Ok::<_, BadMessage>(VolumeDescriptor {
                name: it.name,
                size_bytes: it.size,
                chunk_bytes: it.chunk_size,
                stripe_width: it.stripe_width,
                stripe_position: it.stripe_position,
                replicas: it.replicas,
                logical_block_bytes: it.logical_block_bytes,
                encryption: optional(it.encryption)?,
            })
        };
        let replica = |it: pb::FoundReplica| {
            check_name("pool", &it.pool)?;
            let superblock = Superblock::decode(&it.superblock)
                .map_err(|_| Refused::from(Malformed::Superblock).stored())?;
            let catalogue = (!it.catalogue.is_empty())
                .then(|| Catalogue::decode(&it.catalogue))
                .transpose();
            let catalogue = catalogue.map_err(|bad| BadMessage::new("catalogue", bad))?;
            Ok(FoundReplica {
                node: member.id,
                pool: it.pool,
                label: Label {
                    superblock,
                    volume: it.volume.map(volume).transpose()?,
                    catalogue,
                },
            })
        };
        Ok(Self {
            replicas: pb
                .replicas
                .into_iter()
                .map(replica)
                .collect::<Result<_, Refusal>>()?,
            known: pb
                .known
                .into_iter()
                .map(Member::try_from)
                .collect::<Result<_, _>>()?,
            metadata: Metadata::decode(&pb.metadata)
                .map_err(|bad| BadMessage::new("metadata", bad))?,
            term: pb.term,
            problems: pb.problems,
            member,
        })
    }
}

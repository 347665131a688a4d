//! The snapshots that supply a reader's blocks.

use proto_base::catalogue::{MAX_ORIGINS, Origin};
use proto_base::id::{Generation, VolumeId};
use proto_base::limits::BLOCK_SIZE;
use proto_cluster::cluster::{ClusterView, MirrorInfo, VolumeInfo, VolumeState};

use crate::mirror::ReplicaDef;
use crate::volume::Stripe;

/// A snapshot, and where its replicas are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    pub volume: VolumeId,
    pub layer: Generation,
    /// The snapshot's size. Bytes beyond it are zeroes.
    pub size: u64,
    pub stripe: Stripe,
    /// A forced recovery has lost some of its blocks, so none is read.
    pub damaged: bool,
    /// The replicas of each mirror in stripe order, and whether each is in sync.
    pub mirrors: Vec<Vec<(ReplicaDef, bool)>>,
}

impl Source {
    /// Whether the two differ at most in their replicas.
    pub(super) fn has_contents_of(&self, other: &Self) -> bool {
        let contents = |source: &Self| {
            (
                source.volume,
                source.layer,
                source.size,
                source.stripe,
                source.damaged,
            )
        };
        contents(self) == contents(other)
    }
}

/// The chain that starts with `top`: each further source is the origin of the previous one's
/// volume. It is empty if the view lacks one of the undamaged volumes, because a part of a chain
/// would pass for all of it.
pub fn sources(view: &ClusterView, top: Origin) -> Vec<Source> {
    let mut chain = Vec::new();
    let mut next = Some(top);
    while let Some(origin) = next {
        let Origin { layer, size, .. } = origin;
        if view
            .volumes
            .iter()
            .any(|clone| reports_damage(clone, origin))
        {
            // Nothing is read from it or through it, and a recovery may have lost its whole volume.
            let stripe = Stripe {
                chunk: BLOCK_SIZE,
                width: 1,
            };
            chain.push(Source {
                volume: origin.volume,
                layer,
                size,
                stripe,
                damaged: true,
                mirrors: Vec::new(),
            });
            break;
        }
        let volume = view
            .volume(origin.volume)
            .filter(|volume| volume.state != VolumeState::Deleting);
        let Some(volume) = volume else {
            return Vec::new();
        };
        if chain.len() > MAX_ORIGINS {
            return Vec::new();
        }
        chain.push(Source {
            volume: volume.id,
            layer,
            size,
            stripe: Stripe {
                chunk: volume.chunk_size.into(),
                width: volume.mirrors.len() as u64,
            },
            damaged: false,
            mirrors: volume
                .mirrors
                .iter()
                .map(|mirror| replicas(view, mirror))
                .collect(),
        });
        next = volume.snapshots.origin;
    }
    chain
}

/// The view has no catalogues, so only a snapshot's clones show that it is damaged.
fn reports_damage(clone: &VolumeInfo, origin: Origin) -> bool {
    let is_origin = |own: Origin| (own.volume, own.layer) == (origin.volume, origin.layer);
    clone.snapshots.origin_damaged && clone.snapshots.origin.is_some_and(is_origin)
}

fn replicas(view: &ClusterView, mirror: &MirrorInfo) -> Vec<(ReplicaDef, bool)> {
    let replicas = mirror.replicas.iter().map(|replica| {
        let data_addr = view
            .member(replica.node)
            .map(|member| member.data_addr.clone())
            .unwrap_or_default();
        (
            ReplicaDef {
                replica: replica.id,
                node: replica.node,
                data_addr,
            },
            mirror.is_in_sync(replica.id),
        )
    });
    replicas.collect()
}

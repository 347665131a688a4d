//! Conversion of the messages in `resize.proto`.

use proto_cluster::json::{from_document, to_document};

use super::*;

impl TryFrom<pb::VolumeResize> for VolumeResize {
    type Error = BadMessage;
    fn try_from(pb: pb::VolumeResize) -> Checked<Self> {
        let storage = pb
            .storage
            .iter()
            .map(|known| Ok((replica_id("replica", &known.replica)?, known.bytes)));
        let wanted = (!pb.wanted.is_empty()).then(|| from_document("wanted", &pb.wanted));
        let attempts = (!pb.attempts.is_empty()).then(|| from_document("attempts", &pb.attempts));
        Ok(Self {
            storage: storage.collect::<Checked<_>>()?,
            target: (pb.target > 0).then_some(pb.target),
            absent: pb.absent.into_iter().map(NodeId).collect(),
            failure: (!pb.failure.is_empty()).then_some(pb.failure),
            grown: pb.grown,
            wanted: wanted.transpose()?,
            attempts: attempts.transpose()?,
        })
    }
}
impl From<VolumeResize> for pb::VolumeResize {
    fn from(resize: VolumeResize) -> Self {
        let storage = |(replica, bytes): (ReplicaId, u64)| pb::ReplicaStorage {
            replica: replica.into(),
            bytes,
        };
        Self {
            target: resize.target.unwrap_or(0),
            absent: resize.absent.iter().map(|node| node.0).collect(),
            failure: resize.failure.unwrap_or_default(),
            grown: resize.grown,
            wanted: resize.wanted.as_ref().map(to_document).unwrap_or_default(),
            attempts: resize
                .attempts
                .as_ref()
                .map(to_document)
                .unwrap_or_default(),
            storage: resize.storage.into_iter().map(storage).collect(),
        }
    }
}

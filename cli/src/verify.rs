//! Compares the replicas of a volume. The gateway that owns the volume does the work, under range locks.

// These paths are part of the released API.
#[doc(hidden)]
pub use crate::commands::verify::{ScrubArgs, VerifyArgs, scrub, verify};

use proto::cluster::*;
use proto::id::{MirrorId, ReplicaId};
use proto::limits::BLOCK_SIZE;
use proto::pb;
use proto::pb::verify_event::Event;

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{gateway, render, size, status};

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Found {
    /// Blocks compared.
    pub compared: u64,
    /// Blocks that differ, or whose checksum does not match.
    pub differences: u64,
    /// How many of the differing blocks were repaired.
    pub repaired: u64,
    /// The location of each replica that could not be compared, and the reason.
    pub skipped: Vec<(String, String)>,
    /// The differences that the gateway reported.
    pub told: Vec<Difference>,
}

/// A block that differs between replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The mirror's index in the stripe.
    pub mirror: usize,
    /// The mirror's id.
    pub id: MirrorId,
    /// The block number within the mirror.
    pub block: u64,
    /// The block's offset in the volume. `None` in the part of the last chunk that lies past the volume's end.
    pub volume_byte: Option<u64>,
    /// The node and pool of each of `replicas`.
    pub places: Vec<String>,
    /// The replicas involved.
    pub replicas: Vec<ReplicaId>,
    /// The gateway's description of the difference.
    pub what: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "mirror {} block {} ", self.mirror, self.block)?;
        match self.volume_byte {
            Some(byte) => write!(f, "(volume byte {byte})")?,
            None => write!(f, "(past the volume's end)")?,
        }
        write!(f, ": {}", self.what)?;
        for (place, replica) in self.places.iter().zip(&self.replicas) {
            write!(f, "; {place} replica {replica}")?;
        }
        Ok(())
    }
}

/// Maps a mirror's block to its offset in the volume. With *w* mirrors, chunk *c* is in mirror *c* mod *w*.
pub fn volume_byte(volume: &VolumeInfo, mirror: usize, block: u64) -> Option<u64> {
    let chunk = u64::from(volume.chunk_size);
    let byte = block * BLOCK_SIZE;
    let at = (byte / chunk * volume.stripes() as u64 + mirror as u64) * chunk + byte % chunk;
    (at < volume.size).then_some(at)
}

/// Compares all replicas of a volume through its owner. With `show`, prints progress and each difference as it arrives.
///
/// # Errors
/// If the volume does not exist, no gateway is available, or the gateway does not finish.
pub async fn compare(cluster: &Cluster, name: &str, repair: bool, show: bool) -> Outcome<Found> {
    let status = cluster.status(false).await?;
    let volume = status.view.volume_named(name).ok_or_else(|| {
        Failure::new(format!("there is no volume {name}")).next("`cluster list-volumes` lists the volumes")
    })?;
    let attempt = format!("{} volume {name}", if repair { "scrubbing" } else { "comparing" });
    // If the volume has no owner, its exporting gateway or any other opens it for the comparison.
    let asked = match volume.session.owner().or(volume.export.as_deref()) {
        Some(gateway) => gateway.to_owned(),
        None => gateway::choose(&status, crate::remote::own_gateway(cluster).as_deref())
            .map_err(|failure| failure.while_doing(&attempt))?,
    };
    let Some(owner) = status.view.gateway(&asked) else {
        return Err(Failure::new(format!("{attempt}: its owner {asked} is not registered")));
    };
    let gateway_failure = |error: &dyn std::fmt::Display| {
        Failure::new(format!("{attempt}: {asked} at {}: {error}", owner.control_addr))
            .next("check that gateway with `cluster list-gateways`, and read its log")
    };
    let mut client = gateway::connect_with(cluster.control.tls(), &owner.name, &owner.control_addr)
        .await
        .map_err(|error| gateway_failure(&proto::tls::describe(&error)))?;
    let id: Vec<u8> = volume.id.into();
    let stream = match repair {
        false => client.verify_volume(pb::VerifyVolumeRequest { volume: id }).await,
        true => client.scrub_volume(pb::ScrubVolumeRequest { volume: id }).await,
    };
    let mut stream = stream.map_err(|status| gateway_failure(&status.message()))?.into_inner();
    let mut found = Found::default();
    let mut progress = show.then(|| render::Progress::new(format!("volume {name}:")));
    let mut finished = false;
    while let Some(event) = stream.message().await.map_err(|status| gateway_failure(&status.message()))? {
        match event.event {
            Some(Event::Progress(at)) => {
                if let Some(progress) = &mut progress {
                    let percent = at.blocks_done * 100 / at.blocks_total.max(1);
                    progress.at(format!("{percent}% of {} compared", size::show(at.blocks_total * BLOCK_SIZE)));
                }
            }
            Some(Event::Difference(difference)) => {
                for difference in differences(&status.view, volume, &difference)? {
                    if show {
                        render::line(&difference);
                    }
                    found.told.push(difference);
                }
            }
            Some(Event::Summary(summary)) => {
                finished = true;
                (found.compared, found.differences) = (summary.blocks_compared, summary.differences);
                found.repaired = summary.repaired;
                for skipped in summary.skipped {
                    let replica = proto::convert::replica_id("skipped replica", &skipped.replica)
                        .map_err(|bad| gateway_failure(&bad))?;
                    let place = status::place_of(&status.view, volume, replica);
                    found.skipped.push((format!("{place} replica {replica}"), skipped.why));
                }
            }
            None => {}
        }
    }
    match finished {
        true => Ok(found),
        false => Err(gateway_failure(&"the comparison ended early")),
    }
}

fn differences(view: &ClusterView, volume: &VolumeInfo, message: &pb::VerifyDifference) -> Outcome<Vec<Difference>> {
    let bad = |bad: proto::convert::BadMessage| Failure::new(format!("bad answer from the gateway: {bad}"));
    let id = proto::convert::mirror_id("mirror", &message.mirror).map_err(bad)?;
    let mut replicas = Vec::new();
    for replica in &message.replicas {
        replicas.push(proto::convert::replica_id("replica", replica).map_err(bad)?);
    }
    let mirror = message.mirror_index as usize;
    let places: Vec<String> = replicas.iter().map(|replica| status::place_of(view, volume, *replica)).collect();
    let blocks = message.block..message.block.saturating_add(message.blocks.clamp(1, 1 << 20));
    Ok(blocks
        .map(|block| Difference {
            mirror,
            id,
            block,
            volume_byte: volume_byte(volume, mirror, block),
            places: places.clone(),
            replicas: replicas.clone(),
            what: message.what.clone(),
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::*;
    use uuid::Uuid;

    #[test]
    fn mirror_blocks_map_to_volume_offsets() {
        let mirror = |n| MirrorInfo {
            id: MirrorId(Uuid::from_u128(n)),
            healing: Default::default(),
            size: 1 << 20,
            replicas: Vec::new(),
            in_sync: InSyncSet::default(),
        };
        let volume = VolumeInfo {
            id: VolumeId(Uuid::nil()),
            name: "v".into(),
            size: (5 << 20) - 4096,
            replicas: 3,
            chunk_size: 256 << 10,
            min_in_sync: 1,
            write_cache: true,
            state: VolumeState::Ready,
            mirrors: (0..5).map(mirror).collect(),
            export: None,
            session: VolumeSession {
                epoch: Epoch(0),
                state: SessionState::Never,
                settled: true,
                remote_lease_ms: None,
            },
            recover_unix_ms: None,
            resync_limit: None,
            resize: Default::default(),
            options: Default::default(),
            created_unix_ms: 0,
            access: Default::default(),
            healing: Default::default(),
        };
        assert_eq!(volume_byte(&volume, 0, 0), Some(0));
        assert_eq!(volume_byte(&volume, 0, 63), Some(63 * 4096));
        assert_eq!(volume_byte(&volume, 1, 0), Some(256 << 10), "the second chunk");
        assert_eq!(volume_byte(&volume, 0, 64), Some(5 * (256 << 10)), "the second row");
        assert_eq!(volume_byte(&volume, 4, 255), None, "the volume ends one block before its last chunk does");
    }
}

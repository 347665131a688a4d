//! The control-plane steps of a volume session, shared by the gateway and the client library: open
//! the session, configure the volume, follow the metadata, commit in-sync sets, release the
//! session.
//!
//! - [`decide`]: pure decisions on the cluster's responses;
//! - [`driver`]: runs an open session;
//! - [`lease`]: renews the leases of all sessions in one request (R3);
//! - `report`: what those requests tell the leader about each volume;
//! - `scrub`: runs a volume's scheduled scrub;
//! - `snapshots`: exchanges a session's catalogues and reports;
//! - `unverified`: tells the leader where checksums were recomputed.

pub mod decide;
pub mod driver;
pub mod lease;
mod report;
mod scrub;
mod snapshots;
mod time_left;
mod unverified;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use client_block::block::DeviceInfo;
use client_block::clock::now_ms;
use client_control::control::{ControlClient, ControlError};
use client_engine::crypt::Encryption;
use client_engine::mirror::{Desired, MirrorStatus, SetDecision};
use client_engine::volume::{Stripe, Surroundings, VolumeCommand, VolumeConfig};
use proto_base::id::{Epoch, MirrorId, NodeId, ReplicaId, SetVersion, VolumeId};
use proto_base::limits::BLOCK_SIZE;
use proto_cluster::cluster::{
    ClusterView, LinkOptions, OpenedSession, QosOptions, Redefinition, Refusal, WritePath,
};
use proto_cluster::level::FeatureLevel;
use tokio::sync::{mpsc, oneshot};

use self::lease::Lease;
use self::scrub::Scrubber;

/// Delay between attempts to get a definite result for a proposed in-sync set.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Deadline of one attempt to hear from the leader before a proposal.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between attempts to release a session or to finish a recovery.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Opens a session under a new epoch in the name of `gateway`, unless another owner's lease may be
/// live (R1).
pub async fn open(
    control: &ControlClient,
    volume: VolumeId,
    gateway: &str,
) -> Result<OpenedSession, ControlError> {
    let request = control.new_request().await?;
    control.open_session(request, volume, gateway, false).await
}

/// Records in the metadata that the session has ended. Retries until the cluster responds, because
/// nothing else closes the session and an open session prevents deleting the volume.
pub async fn release(control: &ControlClient, volume: VolumeId, epoch: Epoch, clean: bool) {
    loop {
        let closed = async {
            let request = control.new_request().await?;
            control.close_session(request, volume, epoch, clean).await
        };
        match closed.await {
            Ok(_) => return tracing::info!(%volume, %epoch, clean, "session closed"),
            Err(error) if error.refusal().is_some() => {
                return tracing::warn!(%volume, %epoch, %error, "session not closed");
            }
            Err(error) => tracing::warn!(%volume, %epoch, %error, "session not closed yet"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Passes metadata changes to an open volume: addresses, the size, settings, planned changes,
/// scrubs and forced recoveries.
struct MetadataFollower {
    lease: Lease,
    /// The first address of each member, until the member has moved.
    addresses: BTreeMap<NodeId, Option<String>>,
    recovery: decide::Recovery,
    resync_limit: Option<u64>,
    qos: QosOptions,
    write_path: Option<WritePath>,
    skips_flushes: bool,
    links: LinkOptions,
    surroundings: Surroundings,
    desired: Vec<Desired>,
    scrubber: Scrubber,
}

impl MetadataFollower {
    /// `zone` is the owner's.
    fn new(lease: &Lease, zone: Option<String>) -> Self {
        Self {
            lease: lease.clone(),
            addresses: BTreeMap::new(),
            recovery: decide::Recovery::of(lease.epoch),
            resync_limit: None,
            qos: QosOptions::default(),
            write_path: None,
            skips_flushes: false,
            links: LinkOptions::default(),
            surroundings: Surroundings {
                zone,
                ..Surroundings::default()
            },
            desired: Vec::new(),
            scrubber: Scrubber::default(),
        }
    }

    fn apply(&mut self, control: &ControlClient, view: &ClusterView) {
        let commands = &self.lease.commands;
        for member in &view.members {
            match self.addresses.get_mut(&member.id) {
                Some(Some(first)) if *first == member.data_addr => continue,
                // A link may yet start with the old address, so the new one is repeated from now
                // on.
                Some(first) => *first = None,
                None => {
                    _ = self
                        .addresses
                        .insert(member.id, Some(member.data_addr.clone()))
                }
            }
            let _ = commands.send(VolumeCommand::NodeAt {
                node: member.id,
                addr: member.data_addr.clone(),
            });
        }
        let volume = view.volume(self.lease.volume);
        // An older gateway that took over before the level was raised may write during this
        // session's lease (R9).
        let is_newest = volume.is_some_and(|volume| volume.session.epoch == self.lease.epoch);
        if !self.skips_flushes && is_newest && view.feature_level >= FeatureLevel::SKIPPED_FLUSHES {
            self.skips_flushes = true;
            let _ = commands.send(VolumeCommand::SkipIdleFlushes);
        }
        let limit = volume.map_or(self.resync_limit, |volume| volume.resync_limit);
        if limit != self.resync_limit {
            self.resync_limit = limit;
            let _ = commands.send(VolumeCommand::LimitResync(limit));
        }
        if let Some(qos) = volume
            .map(|volume| &volume.options.qos)
            .filter(|qos| **qos != self.qos)
        {
            self.qos.clone_from(qos);
            let _ = commands.send(VolumeCommand::Limit(qos.clone()));
        }
        if let Some(path) = volume.map(|volume| volume.options.write_path.path)
            && self.write_path.replace(path) != Some(path)
        {
            let _ = commands.send(VolumeCommand::WritePath(path));
        }
        let links = volume.map_or(self.links, |volume| volume.options.links);
        if links != self.links || view.healing.zones != self.surroundings.zones {
            self.links = links;
            self.surroundings.read_from = links.read_from;
            self.surroundings.zones.clone_from(&view.healing.zones);
            let _ = commands.send(VolumeCommand::Surroundings(self.surroundings.clone()));
            let _ = commands.send(VolumeCommand::NodeTimeout(links.node_timeout().into()));
        }
        if let Some(volume) = volume.filter(|volume| volume.resize.grown) {
            let blocks = volume
                .mirrors
                .iter()
                .map(|mirror| mirror.size / BLOCK_SIZE)
                .collect();
            let _ = commands.send(VolumeCommand::Grow {
                bytes: volume.size,
                blocks,
            });
        }
        if let Some((volume, desired)) =
            volume.zip(decide::desired(view, self.lease.volume, self.lease.epoch))
        {
            self.scrubber.follow(control, &self.lease, volume);
            if desired != self.desired {
                self.desired.clone_from(&desired);
                let _ = commands.send(VolumeCommand::Desire(desired));
            }
        }
        if self.recovery.is_new(volume) {
            let _ = commands.send(VolumeCommand::Recover);
            tokio::spawn(finish_recovery(control.clone(), self.lease.clone()));
        }
    }
}

/// Clears the operator's recovery request once the mirrors have it. It covers only the regions that
/// are blocked now.
async fn finish_recovery(control: ControlClient, lease: Lease) {
    while !lease.commands.is_closed() {
        let done = async {
            let request = control.new_request().await?;
            control
                .finish_recovery(request, lease.volume, lease.epoch)
                .await
        };
        match done.await {
            Ok(_) => return,
            Err(error) if error.refusal().is_some() => return,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Builds the volume's configuration for a newly opened session. `name` identifies the owner in the
/// nodes' logs. An encrypted volume is locked until the caller sets its key. The caller must also
/// set the [catalogue](VolumeConfig::catalogue) if the volume has one.
pub fn volume_config(
    name: String,
    view: &ClusterView,
    opened: &OpenedSession,
    lease_until: &Arc<AtomicU64>,
    status: &Arc<Mutex<Vec<MirrorStatus>>>,
) -> VolumeConfig {
    let volume = &opened.volume;
    let chunk = u64::from(volume.chunk_size);
    VolumeConfig {
        cluster: view.id,
        volume: volume.id,
        epoch: opened.epoch,
        gateway: name,
        device: DeviceInfo {
            id: volume.id.0,
            name: volume.name.clone(),
            bytes: volume.size,
            chunk: volume.chunk_size,
            write_cache: volume.write_cache,
        },
        encryption: Encryption::without_key(volume),
        stripe: Stripe {
            chunk,
            width: volume.mirrors.len() as u64,
        },
        mirrors: decide::mirror_configs(view, opened, now_ms(), hash_seed),
        catalogue: None,
        write_path: volume.options.write_path.path,
        remote: volume.session.is_remote(),
        lease_until: lease_until.clone(),
        status: status.clone(),
    }
}

fn hash_seed() -> [u8; 32] {
    let mut seed = [0; 32];
    seed[..16].copy_from_slice(uuid::Uuid::new_v4().as_bytes());
    seed[16..].copy_from_slice(uuid::Uuid::new_v4().as_bytes());
    seed
}

/// Spawns a task that proposes a mirror's new in-sync set to the cluster and sends the decision to
/// the volume.
pub fn propose_set(
    control: &ControlClient,
    opened: &OpenedSession,
    mirror: usize,
    expected: SetVersion,
    members: Vec<ReplicaId>,
    awaited: Vec<ReplicaId>,
    commands: &mpsc::UnboundedSender<VolumeCommand>,
) {
    propose(
        control,
        opened,
        mirror,
        expected,
        members,
        Proposal::Set { awaited },
        commands,
    );
}

/// What a proposal changes, given the members that the in-sync set has afterwards.
enum Proposal {
    Set { awaited: Vec<ReplicaId> },
    Redefinition(Redefinition),
}

/// Withdraws a proposal that is still undecided. It carries the members of the committed set.
type Withdrawal = oneshot::Sender<Vec<ReplicaId>>;

/// Like [`propose_set`], for either kind of proposal.
fn propose(
    control: &ControlClient,
    opened: &OpenedSession,
    mirror: usize,
    expected: SetVersion,
    members: Vec<ReplicaId>,
    proposal: Proposal,
    commands: &mpsc::UnboundedSender<VolumeCommand>,
) -> Withdrawal {
    let control = control.clone();
    let commands = commands.clone();
    let volume = opened.volume.id;
    let definition = opened.volume.mirrors[mirror].id;
    let epoch = opened.epoch;
    let owner = opened.volume.session.owner().unwrap_or_default().to_owned();
    let replicas = opened.volume.mirrors[mirror].replicas.len();
    let (withdrawal, withdrawn) = oneshot::channel::<Vec<ReplicaId>>();
    tokio::spawn(async move {
        let decide = |members, proposal| {
            decide_set(
                &control, volume, definition, epoch, expected, members, proposal, &commands,
            )
        };
        let proposed = async {
            // An empty renewal changes nothing, and only a leader with a quorum answers it.
            while decide::suspects_itself(members.len(), replicas)
                && control
                    .renew_leases(&owner, Vec::new(), CONTACT_TIMEOUT)
                    .await
                    .is_err()
            {
                if commands.is_closed() {
                    return SetDecision::Superseded;
                }
                tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
            }
            decide(members, proposal).await
        };
        let outcome = tokio::select! {
            decision = proposed => Ok(decision),
            Ok(kept) = withdrawn => Err(kept),
        };
        let decision = match outcome {
            Ok(decision) => decision,
            Err(kept) => {
                let proposal = Proposal::Set {
                    awaited: Vec::new(),
                };
                decide::withdrawn(decide(kept.clone(), proposal).await, kept)
            }
        };
        let _ = commands.send(VolumeCommand::SetDecided { mirror, decision });
    });
    withdrawal
}

/// Proposes an in-sync set, and repeats the same request for as long as its result is in doubt
/// (R2).
///
/// 1. Takes one request id for all attempts. If the leader fails after the commit, the next attempt
///    gets the recorded response, and the change is not applied twice.
/// 2. Sends the request until a response decides it. A timeout decides nothing, because the change
///    may still commit.
/// 3. If the cluster has forgotten the response, infers it from the committed set.
///
/// Once the volume has stopped, an undecided proposal ends as superseded.
async fn decide_set(
    control: &ControlClient,
    volume: VolumeId,
    mirror: MirrorId,
    epoch: Epoch,
    expected: SetVersion,
    members: Vec<ReplicaId>,
    proposal: Proposal,
    session: &mpsc::UnboundedSender<VolumeCommand>,
) -> SetDecision {
    let request = loop {
        match control.new_request().await {
            Ok(request) => break request,
            Err(_) if session.is_closed() => return SetDecision::Superseded,
            Err(_) => tokio::time::sleep(PROPOSE_RETRY_DELAY).await,
        }
    };
    let mut logged = false;
    loop {
        let answer = match &proposal {
            Proposal::Set { awaited } => {
                control
                    .change_set(
                        request,
                        volume,
                        mirror,
                        epoch,
                        expected,
                        members.clone(),
                        awaited.clone(),
                    )
                    .await
            }
            Proposal::Redefinition(step) => {
                control
                    .redefine(request, volume, mirror, epoch, expected, *step)
                    .await
            }
        };
        let refusal = match &answer {
            Ok(set) => Some(Ok(set)),
            Err(error) => error.refusal().map(Err),
        };
        if let Some(decision) = refusal.and_then(decide::set_decision) {
            return decision;
        }
        let Err(error) = answer else {
            unreachable!("a successful change always yields a decision")
        };
        if let Some(Refusal::Forgotten { .. }) = error.refusal()
            && let Ok(status) = control.status(false).await
            && let Some(decision) =
                decide::decided_before(&status.view, volume, mirror, epoch, &members, expected)
        {
            return decision;
        }
        if session.is_closed() {
            return SetDecision::Superseded;
        }
        if !logged {
            tracing::warn!(%volume, %mirror, %error, "in-sync set not decided yet");
            logged = true;
        }
        tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
    }
}

/// The wall clock, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |d| d.as_millis() as u64)
}

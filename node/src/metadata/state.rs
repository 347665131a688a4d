//! The replicated state, and the dispatch of commands to the submodules that apply them.
//!
//! Refusals are stored among the remembered answers, so their text is part of the state. Members of different versions
//! must hold identical state: do not reword a refusal that [`Metadata::apply`] can return.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto::cluster::*;
use proto::id::*;
use proto::level::FeatureLevel;
use proto::limits::MAX_REPLICAS;
use proto::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::command::{Command, LeaseVerdict, PlannedMirror, Proposal};
use super::placement::{Space, check_spec, mirror_size};

/// Most answers remembered. The oldest is then forgotten. In practice they take at most about 2 MiB.
pub const MAX_ANSWERS: usize = 8192;
/// Most volumes, including tombstones. `CreateVolume` is then refused.
pub const MAX_VOLUMES: usize = 1024;
/// Most registered gateways. A new name is then refused.
pub const MAX_GATEWAYS: usize = 64;
/// Most pools of one node. A report with more is refused.
pub const MAX_POOLS: usize = 64;
/// Lowest resync limit, in bytes per second. A slower resync would hardly ever finish.
pub const MIN_RESYNC_LIMIT: u64 = 1 << 20;
/// Most settings. A new key is then refused.
pub const MAX_SETTINGS: usize = 256;
/// A node's reason for a failed replica is truncated to this many bytes.
const MAX_REASON: usize = 512;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The command succeeded and has no result.
    Done,
    /// This volume was created or changed.
    Volume(VolumeId),
    /// A session was opened.
    Opened {
        volume: VolumeId,
        /// The new session's epoch.
        epoch: Epoch,
        /// How the previous session ended.
        previous: PreviousSession,
        /// Every older lease had already expired.
        old_ended: bool,
    },
    /// The new in-sync set.
    Set(InSyncSet),
    /// The command was refused.
    Refused(Refusal),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remembered {
    pub(super) id: Uuid,
    pub(super) index: u64,
    pub(super) answer: Answer,
}

/// The cluster's metadata as of one log index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    pub(super) cluster: Option<(ClusterId, String)>,
    pub(super) feature_level: FeatureLevel,
    /// Index of the last applied entry.
    pub(super) applied: u64,
    /// See [`Self::revision`].
    pub(super) revision: u64,
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) pools: BTreeMap<(NodeId, String), Pool>,
    pub(super) gateways: BTreeMap<String, GatewayInfo>,
    pub(super) volumes: BTreeMap<VolumeId, VolumeInfo>,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) answers: BTreeMap<Uuid, Answer>,
    /// The remembered request ids with their log indexes, oldest first.
    pub(super) answer_order: VecDeque<(Uuid, u64)>,
    /// Log index of the newest forgotten answer, or 0 if there is none.
    pub(super) forgotten: u64,
}

impl Metadata {
    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }
    /// Index of the last entry that changed the state. It also advances whenever it lags far behind the log.
    pub fn revision(&self) -> u64 {
        self.revision
    }
    /// The cluster's id, once `Init` has been applied.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.as_ref().map(|(id, _)| *id)
    }
    /// The members by id.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }
    /// The volumes by id, tombstones included.
    pub fn volumes(&self) -> &BTreeMap<VolumeId, VolumeInfo> {
        &self.volumes
    }
    /// The gateways by name.
    pub fn gateways(&self) -> &BTreeMap<String, GatewayInfo> {
        &self.gateways
    }
    /// A node's pools.
    pub fn pools_of(&self, node: NodeId) -> impl Iterator<Item = &Pool> {
        self.pools.values().filter(move |pool| pool.node == node)
    }
    /// The remembered answer to a request.
    pub fn answer(&self, request: RequestId) -> Option<&Answer> {
        self.answers.get(&request.id)
    }

    /// The whole state, as gateways and the CLI see it.
    pub fn view(&self, stale: bool) -> ClusterView {
        let (id, name) = self.cluster.clone().unwrap_or_default();
        ClusterView {
            id,
            name,
            revision: self.revision,
            stale,
            feature_level: self.feature_level,
            members: self.members.values().cloned().collect(),
            pools: self.pools.values().cloned().collect(),
            gateways: self.gateways.values().cloned().collect(),
            volumes: self.volumes.values().cloned().collect(),
        }
    }

    /// Unallocated bytes per pool: the capacity minus the sizes of all replicas placed there, including replicas that
    /// are not yet created or not yet deleted.
    pub fn space(&self) -> Space {
        let mut space = Space::new();
        for ((node, name), pool) in &self.pools {
            space.entry(*node).or_default().insert(name.clone(), pool.capacity);
        }
        for mirror in self.volumes.values().flat_map(|volume| &volume.mirrors) {
            for replica in &mirror.replicas {
                let pool = space.get_mut(&replica.node).and_then(|pools| pools.get_mut(&replica.pool));
                if let Some(left) = pool {
                    *left = left.saturating_sub(mirror.size);
                }
            }
        }
        space
    }

    /// Applies an empty entry that raft wrote itself. Only the applied index changes.
    pub fn apply_empty(&mut self, index: u64) {
        self.advance(index);
    }

    fn advance(&mut self, index: u64) {
        assert!(index == self.applied + 1, "entry {index} applied after {}", self.applied);
        self.applied = index;
    }

    /// Applies the entry `index`, which the leader of `term` appended. Entries must arrive in order, once each.
    ///
    /// # Panics
    /// When an index is skipped or repeated.
    pub fn apply(&mut self, index: u64, term: u64, proposal: Proposal) -> Answer {
        self.advance(index);
        // Clients base requests on a revision (`since`). If a long run of commands changes nothing, the revision must
        // still stay ahead of `forgotten`, or every new request would be refused.
        if index - self.revision > MAX_ANSWERS as u64 / 2 {
            self.revision = index;
        }
        let Proposal { request, command } = proposal;
        if let Some(answer) = self.answers.get(&request.id) {
            return answer.clone();
        }
        if request.since < self.forgotten {
            let revision = self.forgotten;
            return Answer::Refused(Refusal::Forgotten { revision });
        }
        let before = Change(false);
        let mut change = before;
        let answer = self.execute(term, command, &mut change).unwrap_or_else(Answer::Refused);
        if change.0 {
            self.revision = index;
        }
        if !matches!(answer, Answer::Refused(Refusal::Rejudge { .. })) {
            self.remember(request.id, index, answer.clone());
        }
        answer
    }

    fn remember(&mut self, id: Uuid, index: u64, answer: Answer) {
        self.answers.insert(id, answer);
        self.answer_order.push_back((id, index));
        while self.answer_order.len() > MAX_ANSWERS {
            if let Some((oldest, index)) = self.answer_order.pop_front() {
                self.answers.remove(&oldest);
                self.forgotten = index;
            }
        }
    }

    fn execute(&mut self, term: u64, command: Command, change: &mut Change) -> Result<Answer, Refusal> {
        self.admit(&command)?;
        match command {
            Command::Init { definition } => self.init(definition, change),
            Command::RaiseFeatureLevel { level } => {
                let raised = self.feature_level.max(level);
                change.set(&mut self.feature_level, raised);
                Ok(Answer::Done)
            }
            Command::UpdateMember { node, control_addr, data_addr } => {
                let member = self.members.get_mut(&node).ok_or(Refusal::not_found(ObjectKind::Member, node))?;
                change.set(&mut member.control_addr, control_addr);
                change.set(&mut member.data_addr, data_addr);
                Ok(Answer::Done)
            }
            Command::ReportPools { node, pools } => self.report_pools(node, pools, change),
            Command::RegisterGateway { gateway } => {
                if !self.gateways.contains_key(&gateway.name) && self.gateways.len() >= MAX_GATEWAYS {
                    return Err(Refusal::invalid("gateway", format!("there are {MAX_GATEWAYS} already")));
                }
                let known = self.gateways.insert(gateway.name.clone(), gateway.clone());
                change.0 |= known != Some(gateway);
                Ok(Answer::Done)
            }
            Command::RemoveGateway { name } => {
                let serves = |v: &&VolumeInfo| {
                    v.export.as_deref() == Some(name.as_str()) || v.session.owner() == Some(name.as_str())
                };
                if let Some(volume) = self.volumes.values().find(serves) {
                    return Err(Refusal::invalid("gateway", format!("{name} is to serve volume {}", volume.name)));
                }
                if self.gateways.remove(&name).is_none() {
                    return Err(Refusal::not_found(ObjectKind::Gateway, name));
                }
                change.0 = true;
                Ok(Answer::Done)
            }
            Command::CreateVolume { volume, spec, mirrors, unix_ms } => {
                self.create_volume(volume, spec, mirrors, unix_ms, change)
            }
            Command::ReplicaReady { node, replica } => self.replica_ready(node, replica, change),
            Command::ReplicaFailed { node, replica, mut reason } => {
                let mut end = reason.len().min(MAX_REASON);
                while !reason.is_char_boundary(end) {
                    end -= 1;
                }
                reason.truncate(end);
                let (_, found) = self.replica_of(node, replica)?;
                if !found.ready {
                    change.set(&mut found.failure, Some(reason));
                }
                Ok(Answer::Done)
            }
            Command::ReplicaDeleted { node, replica } => self.replica_deleted(node, replica, change),
            Command::DeleteVolume { volume } => {
                let volume = self.volume_mut(volume)?;
                if let SessionState::Open { gateway } = &volume.session.state {
                    return Err(Refusal::InUse {
                        volume: volume.name.clone(),
                        gateway: gateway.clone(),
                        epoch: volume.session.epoch,
                    });
                }
                change.set(&mut volume.state, VolumeState::Deleting);
                change.set(&mut volume.export, None);
                Ok(Answer::Done)
            }
            Command::ExportVolume { volume, gateway } => {
                let id = self.live_volume(volume)?.id;
                if let Some(name) = gateway.as_ref().filter(|name| !self.gateways.contains_key(*name)) {
                    return Err(Refusal::not_found(ObjectKind::Gateway, name));
                }
                change.set(&mut self.volume_mut(id)?.export, gateway);
                Ok(Answer::Volume(id))
            }
            Command::OpenSession { volume, gateway, take_over, verdict } => {
                self.open_session(term, volume, gateway, take_over, verdict, change)
            }
            Command::CloseSession { volume, epoch, clean } => {
                let volume = self.owned_volume(volume, epoch)?;
                let gateway = volume.session.owner().unwrap_or_default().to_owned();
                change.set(&mut volume.session.state, SessionState::Closed { gateway, clean });
                Ok(Answer::Done)
            }
            Command::ChangeSet { volume, mirror, epoch, expected, members, awaited } => {
                let stale = mutant::is(Mutant::StaleSetChange);
                let volume = if stale { self.volume_mut(volume)? } else { self.owned_volume(volume, epoch)? };
                let found = volume.mirrors.iter_mut().find(|found| found.id == mirror);
                let found = found.ok_or(Refusal::not_found(ObjectKind::Mirror, mirror))?;
                change_set(found, expected, members, awaited, change).map(Answer::Set)
            }
            Command::RecoverVolume { volume, unix_ms } => {
                let volume = self.live_volume(volume)?;
                let id = volume.id;
                // A forced recovery applies to the regions that are waiting now, and only an open session knows them.
                if volume.session.owner().is_none() {
                    return Err(Refusal::WrongState {
                        kind: ObjectKind::Volume,
                        name: volume.name.clone(),
                        state: "not open at any gateway, so that nothing waits".into(),
                    });
                }
                change.set(&mut self.volume_mut(id)?.recover_unix_ms, Some(unix_ms));
                Ok(Answer::Volume(id))
            }
            Command::FinishRecovery { volume, epoch } => {
                change.set(&mut self.owned_volume(volume, epoch)?.recover_unix_ms, None);
                Ok(Answer::Done)
            }
            Command::SetVolume { volume, resync_limit } => {
                let id = self.live_volume(volume)?.id;
                if resync_limit.is_some_and(|limit| limit < MIN_RESYNC_LIMIT) {
                    let least = format!("less than {} KiB a second", MIN_RESYNC_LIMIT >> 10);
                    return Err(Refusal::invalid("resync-limit", least));
                }
                change.set(&mut self.volume_mut(id)?.resync_limit, resync_limit);
                Ok(Answer::Volume(id))
            }
            Command::ChangeSetting { key, value } => {
                if !self.settings.contains_key(&key) && self.settings.len() >= MAX_SETTINGS {
                    return Err(Refusal::invalid("setting", format!("there are {MAX_SETTINGS} already")));
                }
                let before = match value.clone() {
                    Some(value) => self.settings.insert(key, value),
                    None => self.settings.remove(&key),
                };
                change.0 |= before != value;
                Ok(Answer::Done)
            }
        }
    }

    fn init(&mut self, definition: ClusterDefinition, change: &mut Change) -> Result<Answer, Refusal> {
        match self.cluster() {
            Some(ours) if ours != definition.id => {
                return Err(Refusal::OtherCluster { ours, theirs: definition.id });
            }
            Some(_) => return Ok(Answer::Done),
            None => {}
        }
        self.cluster = Some((definition.id, definition.name));
        self.members = definition.members.into_iter().map(|member| (member.id, member)).collect();
        change.0 = true;
        Ok(Answer::Done)
    }

    fn report_pools(&mut self, node: NodeId, pools: Vec<Pool>, change: &mut Change) -> Result<Answer, Refusal> {
        let member = self.members.get(&node).ok_or(Refusal::not_found(ObjectKind::Member, node))?;
        if member.role != Role::Node {
            return Err(Refusal::invalid("pools", format!("{} is a witness and has none", member.name)));
        }
        if pools.len() > MAX_POOLS {
            return Err(Refusal::invalid("pools", format!("{} of them, at most {MAX_POOLS} are allowed", pools.len())));
        }
        if let Some(other) = pools.iter().find(|pool| pool.node != node) {
            return Err(Refusal::invalid("pool", format!("{} is reported by another node", other.name)));
        }
        let new: BTreeMap<_, _> = pools.into_iter().map(|pool| ((node, pool.name.clone()), pool)).collect();
        let old: BTreeMap<_, _> = self.pools.extract_if(.., |(of, _), _| *of == node).collect();
        change.0 |= old != new;
        self.pools.extend(new);
        Ok(Answer::Done)
    }

    fn create_volume(
        &mut self,
        id: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        check_spec(&spec)?;
        let exists = |name: String| Refusal::AlreadyExists { kind: ObjectKind::Volume, name };
        if self.volumes.values().any(|v| v.name == spec.name && v.state != VolumeState::Deleting) {
            return Err(exists(spec.name));
        }
        if self.volumes.contains_key(&id) {
            return Err(exists(id.to_string()));
        }
        if self.volumes.len() >= MAX_VOLUMES {
            return Err(Refusal::invalid("volume", format!("there are {MAX_VOLUMES} already")));
        }
        if let Some(name) = spec.export.as_ref().filter(|name| !self.gateways.contains_key(*name)) {
            return Err(Refusal::not_found(ObjectKind::Gateway, name));
        }
        self.check_plan(&spec, &mirrors)?;
        let mirrors = mirrors.into_iter().map(|mirror| MirrorInfo {
            id: mirror.id,
            size: mirror.size,
            replicas: mirror
                .replicas
                .into_iter()
                .map(|r| ReplicaInfo { id: r.id, node: r.node, pool: r.pool, ready: false, failure: None })
                .collect(),
            in_sync: InSyncSet::default(),
        });
        let volume = VolumeInfo {
            id,
            name: spec.name,
            size: spec.size,
            replicas: spec.replicas,
            chunk_size: spec.chunk_size,
            min_in_sync: spec.min_in_sync,
            write_cache: spec.write_cache,
            state: VolumeState::Creating,
            mirrors: mirrors.collect(),
            export: spec.export,
            session: VolumeSession { epoch: Epoch(0), state: SessionState::Never, settled: true },
            recover_unix_ms: None,
            resync_limit: None,
            created_unix_ms: unix_ms,
        };
        self.volumes.insert(id, volume);
        change.0 = true;
        Ok(Answer::Volume(id))
    }

    /// Revalidates the leader's plan: commands committed since it was made may have used the space.
    fn check_plan(&self, spec: &VolumeSpec, mirrors: &[PlannedMirror]) -> Result<(), Refusal> {
        if mirrors.len() != spec.stripes as usize {
            return Err(Refusal::invalid("plan", format!("{} mirrors for {} stripes", mirrors.len(), spec.stripes)));
        }
        let mut space = self.space();
        let mut ids = BTreeSet::new();
        for (index, mirror) in (0..).zip(mirrors) {
            let size = mirror_size(spec, index);
            if mirror.size != size {
                return Err(Refusal::invalid("plan", format!("mirror {index} has {} of {size} bytes", mirror.size)));
            }
            let nodes: BTreeSet<_> = mirror.replicas.iter().map(|replica| replica.node).collect();
            if nodes.len() != spec.replicas as usize || mirror.replicas.len() > MAX_REPLICAS.min(nodes.len()) {
                return Err(Refusal::TooFewNodes { wanted: spec.replicas, available: nodes.len() as u32 });
            }
            for replica in &mirror.replicas {
                if !ids.insert(replica.id) {
                    return Err(Refusal::invalid("plan", format!("replica {} twice", replica.id)));
                }
                let place = format!("{}/{}", replica.node, replica.pool);
                let left = space.get_mut(&replica.node).and_then(|pools| pools.get_mut(&replica.pool));
                let left = left.ok_or(Refusal::not_found(ObjectKind::Pool, &place))?;
                if *left < size {
                    return Err(Refusal::NoSpace {
                        place: format!("pool {} of node {}", replica.pool, replica.node),
                        wanted: size,
                        available: *left,
                    });
                }
                *left -= size;
            }
        }
        Ok(())
    }

    fn replica_of(&mut self, node: NodeId, replica: ReplicaId) -> Result<(VolumeId, &mut ReplicaInfo), Refusal> {
        let volumes = self.volumes.values_mut();
        volumes
            .flat_map(|volume| volume.mirrors.iter_mut().map(|mirror| (volume.id, mirror)))
            .flat_map(|(id, mirror)| mirror.replicas.iter_mut().map(move |replica| (id, replica)))
            .find(|(_, found)| found.id == replica && found.node == node)
            .ok_or(Refusal::not_found(ObjectKind::Replica, replica))
    }

    /// The volume becomes ready with its last replica. Each mirror's first in-sync set has all replicas (R7).
    fn replica_ready(&mut self, node: NodeId, replica: ReplicaId, change: &mut Change) -> Result<Answer, Refusal> {
        let (id, found) = self.replica_of(node, replica)?;
        change.set(&mut found.ready, true);
        change.set(&mut found.failure, None);
        let volume = self.volume_mut(id)?;
        let ready = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas).all(|replica| replica.ready);
        if volume.state == VolumeState::Creating && ready {
            volume.state = VolumeState::Ready;
            for mirror in &mut volume.mirrors {
                let mut members: Vec<_> = mirror.replicas.iter().map(|replica| replica.id).collect();
                members.sort_unstable();
                mirror.in_sync = InSyncSet { version: SetVersion(1), members, awaited: Vec::new() };
            }
            change.0 = true;
        }
        Ok(Answer::Done)
    }

    fn replica_deleted(&mut self, node: NodeId, replica: ReplicaId, change: &mut Change) -> Result<Answer, Refusal> {
        let (id, _) = self.replica_of(node, replica)?;
        let volume = self.volume_mut(id)?;
        if volume.state != VolumeState::Deleting {
            return Err(Refusal::WrongState {
                kind: ObjectKind::Volume,
                name: volume.name.clone(),
                state: volume.state.to_string(),
            });
        }
        for mirror in &mut volume.mirrors {
            mirror.replicas.retain(|found| found.id != replica);
        }
        if volume.mirrors.iter().all(|mirror| mirror.replicas.is_empty()) {
            self.volumes.remove(&id);
        }
        change.0 = true;
        Ok(Answer::Done)
    }

    fn open_session(
        &mut self,
        term: u64,
        volume: VolumeId,
        gateway: String,
        take_over: bool,
        verdict: LeaseVerdict,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        if !self.gateways.contains_key(&gateway) {
            return Err(Refusal::not_found(ObjectKind::Gateway, gateway));
        }
        let id = self.live_volume(volume)?.id;
        let volume = self.volume_mut(id)?;
        if volume.state != VolumeState::Ready {
            return Err(Refusal::WrongState {
                kind: ObjectKind::Volume,
                name: volume.name.clone(),
                state: volume.state.to_string(),
            });
        }
        let session = &volume.session;
        if verdict.term != term || verdict.epoch != session.epoch {
            return Err(Refusal::Rejudge { epoch: session.epoch });
        }
        if let Some(owner) = session.owner().filter(|owner| *owner != gateway)
            && !verdict.ended
            && !take_over
        {
            return Err(Refusal::InUse {
                volume: volume.name.clone(),
                gateway: owner.to_owned(),
                epoch: session.epoch,
            });
        }
        let previous = match session.state {
            SessionState::Never => PreviousSession::Never,
            SessionState::Closed { clean: true, .. } => PreviousSession::Clean,
            _ => PreviousSession::Unclean,
        };
        let reused = mutant::is(Mutant::EpochReused) && session.owner() == Some(&gateway);
        let epoch = if reused { session.epoch } else { session.epoch.next() };
        let state = SessionState::Open { gateway };
        volume.session = VolumeSession { epoch, state, settled: verdict.ended };
        // An earlier forced recovery did not accept the loss of data that the new session may wait for.
        volume.recover_unix_ms = None;
        change.0 = true;
        Ok(Answer::Opened { volume: id, epoch, previous, old_ended: verdict.ended })
    }

    fn volume_mut(&mut self, id: VolumeId) -> Result<&mut VolumeInfo, Refusal> {
        self.volumes.get_mut(&id).ok_or(Refusal::not_found(ObjectKind::Volume, id))
    }

    fn live_volume(&self, id: VolumeId) -> Result<&VolumeInfo, Refusal> {
        let volume = self.volumes.get(&id).ok_or(Refusal::not_found(ObjectKind::Volume, id))?;
        if volume.state == VolumeState::Deleting {
            return Err(Refusal::WrongState {
                kind: ObjectKind::Volume,
                name: volume.name.clone(),
                state: volume.state.to_string(),
            });
        }
        Ok(volume)
    }

    /// The volume, if `epoch` is its open session.
    fn owned_volume(&mut self, id: VolumeId, epoch: Epoch) -> Result<&mut VolumeInfo, Refusal> {
        let volume = self.volume_mut(id)?;
        if volume.session.epoch != epoch || volume.session.owner().is_none() {
            let gateway = match &volume.session.state {
                SessionState::Never => String::new(),
                SessionState::Open { gateway } | SessionState::Closed { gateway, .. } => gateway.clone(),
            };
            return Err(Refusal::Superseded { volume: volume.name.clone(), gateway, epoch: volume.session.epoch });
        }
        Ok(volume)
    }
}

/// Installs a new in-sync set with the next version. It must be a non-empty subset of the mirror's replicas (R2).
fn change_set(
    mirror: &mut MirrorInfo,
    expected: SetVersion,
    members: Vec<ReplicaId>,
    awaited: Vec<ReplicaId>,
    change: &mut Change,
) -> Result<InSyncSet, Refusal> {
    if mirror.in_sync.version != expected && !mutant::is(Mutant::StaleSetChange) {
        return Err(Refusal::SetChanged { mirror: mirror.id, current: mirror.in_sync.clone() });
    }
    if members.is_empty() {
        return Err(Refusal::invalid("set members", "the last one is never removed"));
    }
    if !members.is_sorted_by(|a, b| a < b) || !awaited.is_sorted_by(|a, b| a < b) {
        return Err(Refusal::invalid("set members", "are not sorted, or not distinct"));
    }
    if awaited.iter().any(|replica| members.contains(replica)) {
        return Err(Refusal::invalid("set members", "are awaited too"));
    }
    let defined = |id: &&ReplicaId| !mirror.replicas.iter().any(|replica| replica.id == **id);
    if let Some(unknown) = members.iter().chain(&awaited).find(defined) {
        return Err(Refusal::not_found(ObjectKind::Replica, unknown));
    }
    let version = if mutant::is(Mutant::SetKeepsVersion) { expected } else { expected.next() };
    mirror.in_sync = InSyncSet { version, members, awaited };
    change.0 = true;
    Ok(mirror.in_sync.clone())
}

/// Records whether a command changed the state, and so needs a new revision.
#[derive(Clone, Copy)]
struct Change(bool);

impl Change {
    fn set<T: PartialEq>(&mut self, place: &mut T, value: T) {
        if *place != value {
            *place = value;
            self.0 = true;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;

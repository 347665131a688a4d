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
pub(crate) mod tests {
    use super::*;

    /// A state machine and a source of request ids.
    pub(crate) struct Bench {
        pub(crate) machine: Metadata,
        requests: u128,
    }

    pub(crate) fn definition() -> ClusterDefinition {
        let member = |n: u64, role: Role| Member {
            id: NodeId(n),
            name: format!("{role}-{n}"),
            role,
            control_addr: format!("127.0.0.1:{n}"),
            data_addr: String::new(),
        };
        ClusterDefinition {
            id: ClusterId(Uuid::from_u128(77)),
            name: "test".into(),
            members: vec![
                member(1, Role::Node),
                member(2, Role::Node),
                member(3, Role::Node),
                member(4, Role::Witness),
                member(5, Role::Witness),
            ],
        }
    }

    pub(crate) fn gateway(name: &str) -> GatewayInfo {
        GatewayInfo { name: name.into(), control_addr: String::new(), portal: String::new() }
    }

    pub(crate) fn pool(node: u64, name: &str, capacity: u64) -> Pool {
        Pool {
            node: NodeId(node),
            name: name.into(),
            kind: "file".into(),
            path: "/p".into(),
            capacity,
            free: capacity,
            detail: None,
        }
    }

    pub(crate) fn spec() -> VolumeSpec {
        VolumeSpec {
            name: "tank".into(),
            size: 1 << 20,
            replicas: 3,
            stripes: 1,
            chunk_size: 256 << 10,
            min_in_sync: 1,
            write_cache: true,
            export: None,
        }
    }

    pub(crate) fn rid(n: u128) -> ReplicaId {
        ReplicaId(Uuid::from_u128(n))
    }
    pub(crate) const VOLUME: VolumeId = VolumeId(Uuid::from_u128(1));
    const MIRROR: MirrorId = MirrorId(Uuid::from_u128(2));

    impl Bench {
        pub(crate) fn with_volume() -> Self {
            let mut bench = Self { machine: Metadata::default(), requests: 1000 };
            bench.ok(Command::Init { definition: definition() });
            bench.ok(Command::RegisterGateway { gateway: gateway("a") });
            bench.ok(Command::RegisterGateway { gateway: gateway("b") });
            for node in 1..=3 {
                bench.ok(Command::ReportPools { node: NodeId(node), pools: vec![pool(node, "p1", 4 << 20)] });
            }
            bench.ok(bench.create(VOLUME, "tank", 10));
            bench
        }

        pub(crate) fn ready() -> Self {
            let mut bench = Self::with_volume();
            for n in 1..=3 {
                bench.ok(Command::ReplicaReady { node: NodeId(n), replica: rid(10 + u128::from(n)) });
            }
            bench
        }

        pub(crate) fn create(&self, volume: VolumeId, name: &str, ids: u128) -> Command {
            let replicas = (1..=3).map(|n| super::super::command::PlannedReplica {
                id: rid(ids + n),
                node: NodeId(n as u64),
                pool: "p1".into(),
            });
            let mirror = PlannedMirror { id: MIRROR, size: 1 << 20, replicas: replicas.collect() };
            Command::CreateVolume {
                volume,
                spec: VolumeSpec { name: name.into(), ..spec() },
                mirrors: vec![mirror],
                unix_ms: 5,
            }
        }

        fn run(&mut self, command: Command) -> Answer {
            self.requests += 1;
            let request = RequestId { id: Uuid::from_u128(self.requests), since: self.machine.applied };
            self.run_as(request, command)
        }

        /// Applies a command, and checks that the revision advances exactly when it should.
        fn run_as(&mut self, request: RequestId, command: Command) -> Answer {
            let (before, settings) = (self.machine.view(false), self.machine.settings.clone());
            let before_revision = before.revision;
            let answer = self.machine.apply(self.machine.applied + 1, 1, Proposal { request, command });
            let after = ClusterView { revision: before.revision, ..self.machine.view(false) };
            let changed = (before, settings) != (after, self.machine.settings.clone());
            let far_behind = self.machine.applied - before_revision > MAX_ANSWERS as u64 / 2;
            assert_eq!(self.machine.revision == self.machine.applied, changed || far_behind);
            answer
        }

        pub(crate) fn ok(&mut self, command: Command) -> Answer {
            let answer = self.run(command);
            assert!(!matches!(answer, Answer::Refused(_)), "{answer:?}");
            answer
        }

        fn refused(&mut self, command: Command) -> Refusal {
            let revision = self.machine.revision;
            let answer = self.run(command);
            assert_eq!(self.machine.revision, revision, "a refused command changes nothing");
            let Answer::Refused(refusal) = answer else { panic!("{answer:?}") };
            refusal
        }

        pub(crate) fn open(&mut self, gateway: &str, take_over: bool, ended: bool) -> Answer {
            let epoch = self.machine.volumes[&VOLUME].session.epoch;
            let verdict = LeaseVerdict { term: 1, epoch, ended };
            self.run(Command::OpenSession { volume: VOLUME, gateway: gateway.into(), take_over, verdict })
        }

        fn set(&mut self, epoch: u64, expected: u64, members: &[u128]) -> Answer {
            self.set_awaiting(epoch, expected, members, &[])
        }

        fn set_awaiting(&mut self, epoch: u64, expected: u64, members: &[u128], awaited: &[u128]) -> Answer {
            self.run(Command::ChangeSet {
                volume: VOLUME,
                mirror: MIRROR,
                epoch: Epoch(epoch),
                expected: SetVersion(expected),
                members: members.iter().map(|n| rid(*n)).collect(),
                awaited: awaited.iter().map(|n| rid(*n)).collect(),
            })
        }
    }

    #[test]
    fn volume_becomes_ready_with_its_last_replica_and_all_in_sync() {
        let mut bench = Bench::with_volume();
        for n in 1..=3 {
            assert_eq!(bench.machine.volumes[&VOLUME].state, VolumeState::Creating);
            bench.ok(Command::ReplicaReady { node: NodeId(n), replica: rid(10 + u128::from(n)) });
        }
        let volume = &bench.machine.volumes[&VOLUME];
        assert_eq!(volume.state, VolumeState::Ready);
        let set = InSyncSet { version: SetVersion(1), members: vec![rid(11), rid(12), rid(13)], awaited: vec![] };
        assert_eq!(volume.mirrors[0].in_sync, set);
    }

    #[test]
    fn failed_replica_keeps_its_reason_until_it_is_ready() {
        let mut bench = Bench::with_volume();
        let failure = |bench: &Bench| bench.machine.volumes[&VOLUME].mirrors[0].replicas[0].failure.clone();
        bench.ok(Command::ReplicaFailed { node: NodeId(1), replica: rid(11), reason: "é".repeat(600) });
        assert_eq!(failure(&bench), Some("é".repeat(MAX_REASON / 2)));
        let others = Command::ReplicaReady { node: NodeId(2), replica: rid(11) };
        assert!(matches!(bench.refused(others), Refusal::NotFound { .. }));
        bench.ok(Command::ReplicaReady { node: NodeId(1), replica: rid(11) });
        // An earlier failure report may arrive late.
        bench.ok(Command::ReplicaFailed { node: NodeId(1), replica: rid(11), reason: "late".into() });
        assert_eq!(failure(&bench), None);
    }

    #[test]
    fn refused_creation_names_the_cause() {
        let mut bench = Bench::ready();
        let other = VolumeId(Uuid::from_u128(9));
        let refusal = bench.refused(bench.create(other, "tank", 20));
        assert_eq!(refusal, Refusal::AlreadyExists { kind: ObjectKind::Volume, name: "tank".into() });
        for (id, name) in [(3, "b"), (4, "c"), (5, "d")] {
            bench.ok(bench.create(VolumeId(Uuid::from_u128(id)), name, id * 100));
        }
        let refusal = bench.refused(bench.create(other, "full", 20));
        assert!(matches!(refusal, Refusal::NoSpace { wanted: 1048576, available: 0, .. }), "{refusal:?}");
        bench.ok(Command::ReportPools { node: NodeId(1), pools: vec![] });
        let refusal = bench.refused(bench.create(other, "gone", 20));
        assert_eq!(refusal, Refusal::not_found(ObjectKind::Pool, "1/p1"));
    }

    #[test]
    fn member_updates_its_addresses() {
        let mut bench = Bench::ready();
        let (control_addr, data_addr) = ("there:1".to_owned(), "there:2".to_owned());
        let node = NodeId(2);
        bench.ok(Command::UpdateMember { node, control_addr: control_addr.clone(), data_addr: data_addr.clone() });
        let member = &bench.machine.members[&node];
        assert_eq!((&member.control_addr, &member.data_addr), (&control_addr, &data_addr));
    }

    #[test]
    fn volume_id_cannot_be_reused() {
        let mut bench = Bench::ready();
        let refusal = bench.refused(bench.create(VOLUME, "other", 20));
        assert_eq!(refusal, Refusal::AlreadyExists { kind: ObjectKind::Volume, name: VOLUME.to_string() });
    }

    #[test]
    fn export_needs_a_registered_gateway() {
        let mut bench = Bench::ready();
        let mut create = |gateway: &str| {
            let mut command = bench.create(VolumeId(Uuid::from_u128(9)), "other", 20);
            let Command::CreateVolume { spec, .. } = &mut command else { unreachable!() };
            spec.export = Some(gateway.into());
            bench.run(command)
        };
        assert_eq!(create("c"), Answer::Refused(Refusal::not_found(ObjectKind::Gateway, "c")));
        assert_eq!(create("a"), Answer::Volume(VolumeId(Uuid::from_u128(9))));
    }

    /// A defect's description, and a function that introduces it.
    type BadPlan = (&'static str, fn(&mut Vec<PlannedMirror>));

    #[test]
    fn plan_that_does_not_match_the_spec_is_refused() {
        let mut bench = Bench::ready();
        let plans: [BadPlan; 6] = [
            ("missing mirror", |mirrors| mirrors.clear()),
            ("undersized mirror", |mirrors| mirrors[0].size -= 4096),
            ("missing replica", |mirrors| mirrors[0].replicas.truncate(2)),
            ("two replicas on one node", |mirrors| mirrors[0].replicas[1].node = NodeId(1)),
            ("extra replica on a used node", |mirrors| {
                let more = super::super::command::PlannedReplica { id: rid(99), ..mirrors[0].replicas[0].clone() };
                mirrors[0].replicas.push(more);
            }),
            ("duplicate replica id", |mirrors| mirrors[0].replicas[1].id = mirrors[0].replicas[0].id),
        ];
        for (what, spoil) in plans {
            let mut command = bench.create(VolumeId(Uuid::from_u128(9)), "other", 20);
            let Command::CreateVolume { mirrors, .. } = &mut command else { unreachable!() };
            spoil(mirrors);
            assert!(matches!(bench.run(command), Answer::Refused(_)), "{what}");
        }
    }

    #[test]
    fn gateway_can_be_removed_only_when_it_serves_no_volume() {
        let mut bench = Bench::ready();
        let remove = |name: &str| Command::RemoveGateway { name: name.into() };
        bench.ok(Command::ExportVolume { volume: VOLUME, gateway: Some("a".into()) });
        assert!(matches!(bench.refused(remove("a")), Refusal::Invalid { .. }));
        bench.open("a", false, true);
        bench.ok(Command::ExportVolume { volume: VOLUME, gateway: None });
        assert!(matches!(bench.refused(remove("a")), Refusal::Invalid { .. }), "it has the volume open");
        bench.ok(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        bench.ok(remove("a"));
        assert!(!bench.machine.gateways.contains_key("a") && bench.machine.gateways.contains_key("b"));
        assert!(matches!(bench.refused(remove("a")), Refusal::NotFound { .. }));
    }

    /// Every member would refuse a snapshot that exceeds these limits.
    #[test]
    fn full_table_refuses_new_entries_and_updates_existing_ones() {
        let mut bench = Bench::ready();
        let register = |name: String| Command::RegisterGateway { gateway: gateway(&name) };
        (2..MAX_GATEWAYS).for_each(|n| _ = bench.ok(register(format!("g{n}"))));
        assert!(matches!(bench.refused(register("new".into())), Refusal::Invalid { .. }));
        let moved = GatewayInfo { portal: "elsewhere:1".into(), ..gateway("a") };
        bench.ok(Command::RegisterGateway { gateway: moved.clone() });
        assert_eq!(bench.machine.gateways["a"], moved);

        let report = |node, pools: usize| {
            let pools = (1..=pools).map(|n| pool(node, &format!("p{n}"), 4 << 30));
            Command::ReportPools { node: NodeId(node), pools: pools.collect() }
        };
        assert!(matches!(bench.refused(report(1, MAX_POOLS + 1)), Refusal::Invalid { .. }));
        (1..=3).for_each(|node| _ = bench.ok(report(node, MAX_POOLS)));

        for n in 1..=MAX_VOLUMES as u128 {
            let create = bench.create(VolumeId(Uuid::from_u128(1000 + n)), &format!("v{n}"), 1000 * n);
            assert_eq!(matches!(bench.run(create), Answer::Refused(_)), n == MAX_VOLUMES as u128, "volume {n}");
        }
    }

    #[test]
    fn a_volume_is_exported_until_it_is_deleted() {
        let mut bench = Bench::ready();
        let export = |gateway: &str| Command::ExportVolume { volume: VOLUME, gateway: Some(gateway.into()) };
        assert_eq!(bench.refused(export("c")), Refusal::not_found(ObjectKind::Gateway, "c"));
        bench.ok(export("b"));
        assert_eq!(bench.machine.volumes[&VOLUME].export.as_deref(), Some("b"));
        bench.ok(Command::DeleteVolume { volume: VOLUME });
        assert_eq!(bench.machine.volumes[&VOLUME].export, None);
        assert!(matches!(bench.refused(export("b")), Refusal::WrongState { .. }));
    }

    #[test]
    fn session_opens_only_after_every_replica_is_created() {
        let mut bench = Bench::with_volume();
        let Answer::Refused(refusal) = bench.open("a", false, true) else { panic!("opened") };
        assert!(matches!(refusal, Refusal::WrongState { .. }), "{refusal:?}");
    }

    #[test]
    fn session_is_refused_while_another_gateways_lease_may_be_valid() {
        let mut bench = Bench::ready();
        let opened =
            |epoch, previous, old_ended| Answer::Opened { volume: VOLUME, epoch: Epoch(epoch), previous, old_ended };
        assert_eq!(bench.open("a", false, true), opened(1, PreviousSession::Never, true));
        let Answer::Refused(refusal) = bench.open("b", false, false) else { panic!() };
        assert_eq!(refusal, Refusal::InUse { volume: "tank".into(), gateway: "a".into(), epoch: Epoch(1) });
        assert_eq!(bench.open("a", false, false), opened(2, PreviousSession::Unclean, false), "same name");
        assert_eq!(bench.open("b", true, false), opened(3, PreviousSession::Unclean, false), "take-over");
        assert_eq!(bench.open("a", false, true), opened(4, PreviousSession::Unclean, true), "lease ended");
        bench.ok(Command::CloseSession { volume: VOLUME, epoch: Epoch(4), clean: true });
        assert_eq!(bench.open("b", false, false), opened(5, PreviousSession::Clean, false), "closed");
        let Answer::Refused(refusal) = bench.open("c", false, true) else { panic!() };
        assert_eq!(refusal, Refusal::not_found(ObjectKind::Gateway, "c"));
    }

    #[test]
    fn session_opened_over_a_valid_lease_is_not_settled() {
        let mut bench = Bench::ready();
        for (gateway, ended) in [("a", true), ("b", false), ("a", true)] {
            bench.open(gateway, true, ended);
            assert_eq!(bench.machine.volumes[&VOLUME].session.settled, ended);
        }
    }

    #[test]
    fn late_close_does_not_end_a_newer_session() {
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        bench.open("b", true, false);
        let late = Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true };
        assert!(matches!(bench.refused(late), Refusal::Superseded { .. }));
        assert_eq!(bench.machine.volumes[&VOLUME].session.owner(), Some("b"));
    }

    #[test]
    fn open_judged_in_another_term_or_epoch_is_not_applied() {
        let mut bench = Bench::ready();
        let request = RequestId { id: Uuid::from_u128(1), since: bench.machine.applied };
        let open = |term, epoch| Command::OpenSession {
            volume: VOLUME,
            gateway: "a".into(),
            take_over: true,
            verdict: LeaseVerdict { term, epoch: Epoch(epoch), ended: true },
        };
        let rejudge = Answer::Refused(Refusal::Rejudge { epoch: Epoch(0) });
        assert_eq!(bench.run_as(request, open(2, 0)), rejudge, "appended in term 1, judged in 2");
        assert_eq!(bench.run_as(request, open(1, 7)), rejudge, "judged for epoch 7");
        assert!(matches!(bench.run_as(request, open(1, 0)), Answer::Opened { .. }), "not remembered");
    }

    #[test]
    fn a_set_changes_only_under_the_current_session_and_version() {
        let mut bench = Bench::ready();
        assert!(matches!(bench.set(0, 1, &[11]), Answer::Refused(Refusal::Superseded { .. })), "never opened");
        bench.open("a", false, true);
        let two = InSyncSet { version: SetVersion(2), members: vec![rid(11), rid(13)], awaited: vec![] };
        assert_eq!(bench.set(1, 1, &[11, 13]), Answer::Set(two.clone()));
        let changed = Refusal::SetChanged { mirror: MIRROR, current: two };
        assert_eq!(bench.set(1, 1, &[11]), Answer::Refused(changed));
        for bad in [&[][..], &[11, 11], &[13, 11], &[11, 99]] {
            assert!(matches!(bench.set(1, 2, bad), Answer::Refused(_)), "{bad:?}");
        }
        bench.open("b", true, false);
        let superseded = Refusal::Superseded { volume: "tank".into(), gateway: "b".into(), epoch: Epoch(2) };
        assert_eq!(bench.set(1, 2, &[11]), Answer::Refused(superseded));
        bench.ok(Command::CloseSession { volume: VOLUME, epoch: Epoch(2), clean: false });
        assert!(matches!(bench.set(2, 2, &[11]), Answer::Refused(Refusal::Superseded { .. })), "closed");
    }

    #[test]
    fn awaited_replicas_must_be_sorted_defined_and_outside_the_set() {
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        for bad in [&[13, 12][..], &[12, 12], &[11], &[99]] {
            assert!(matches!(bench.set_awaiting(1, 1, &[11], bad), Answer::Refused(_)), "{bad:?}");
        }
        assert!(matches!(bench.set_awaiting(1, 1, &[11], &[12, 13]), Answer::Set(_)));
    }

    #[test]
    fn repeated_request_is_applied_once() {
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        let request = RequestId { id: Uuid::from_u128(5), since: bench.machine.applied };
        let command = Command::ChangeSet {
            volume: VOLUME,
            mirror: MIRROR,
            epoch: Epoch(1),
            expected: SetVersion(1),
            members: vec![rid(11)],
            awaited: vec![],
        };
        let first = bench.run_as(request, command.clone());
        assert!(matches!(first, Answer::Set(_)));
        bench.set(1, 2, &[11, 12]);
        assert_eq!(bench.run_as(request, command), first);
        assert_eq!(bench.machine.volumes[&VOLUME].mirrors[0].in_sync.version, SetVersion(3));
    }

    #[test]
    fn request_older_than_the_remembered_answers_is_refused() {
        let mut bench = Bench::ready();
        let old = RequestId { id: Uuid::from_u128(5), since: bench.machine.applied };
        let setting = |value: &str| Command::ChangeSetting { key: "k".into(), value: Some(value.into()) };
        bench.run_as(old, setting("old"));
        for _ in 0..MAX_ANSWERS {
            bench.ok(setting("new"));
        }
        let forgotten = bench.machine.forgotten;
        assert!(forgotten > old.since);
        assert_eq!(bench.run_as(old, setting("old")), Answer::Refused(Refusal::Forgotten { revision: forgotten }));
        assert_eq!(bench.machine.settings["k"], "new");
        assert_eq!(bench.machine.answers.len(), MAX_ANSWERS);
    }

    #[test]
    fn no_op_commands_do_not_make_new_requests_too_old() {
        let mut bench = Bench::ready();
        for n in 0..3 * MAX_ANSWERS as u128 {
            // Like a client, base the request on the newest revision seen.
            let request = RequestId { id: Uuid::from_u128(1 << 64 | n), since: bench.machine.revision };
            let answer = bench.run_as(request, Command::DeleteVolume { volume: VolumeId(Uuid::from_u128(99)) });
            assert!(matches!(answer, Answer::Refused(Refusal::NotFound { .. })), "after {n}: {answer:?}");
        }
    }

    #[test]
    fn a_deleted_volume_is_a_tombstone_until_its_last_replica_is_gone() {
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        assert!(matches!(bench.refused(Command::DeleteVolume { volume: VOLUME }), Refusal::InUse { .. }));
        let early = Command::ReplicaDeleted { node: NodeId(1), replica: rid(11) };
        assert!(matches!(bench.refused(early), Refusal::WrongState { .. }));
        bench.ok(Command::CloseSession { volume: VOLUME, epoch: Epoch(1), clean: true });
        bench.ok(Command::DeleteVolume { volume: VOLUME });
        assert!(matches!(bench.open("a", false, true), Answer::Refused(Refusal::WrongState { .. })));
        bench.ok(bench.create(VolumeId(Uuid::from_u128(9)), "tank", 20));
        for n in 1..=3 {
            assert!(bench.machine.volumes.contains_key(&VOLUME));
            bench.ok(Command::ReplicaDeleted { node: NodeId(n), replica: rid(10 + u128::from(n)) });
        }
        assert!(!bench.machine.volumes.contains_key(&VOLUME));
    }

    #[test]
    fn resync_limit_can_be_set_and_removed_and_has_a_minimum() {
        let mut bench = Bench::with_volume();
        let set = |resync_limit| Command::SetVolume { volume: VOLUME, resync_limit };
        bench.ok(set(Some(5 << 20)));
        assert_eq!(bench.machine.volumes[&VOLUME].resync_limit, Some(5 << 20));
        assert!(matches!(bench.refused(set(Some(1000))), Refusal::Invalid { .. }));
        bench.ok(set(None));
        assert_eq!(bench.machine.volumes[&VOLUME].resync_limit, None);
        let unknown = Command::SetVolume { volume: VolumeId(Uuid::from_u128(99)), resync_limit: None };
        assert!(matches!(bench.refused(unknown), Refusal::NotFound { .. }));
    }

    #[test]
    fn forced_recovery_applies_only_to_the_open_session() {
        let mut bench = Bench::ready();
        let recover = Command::RecoverVolume { volume: VOLUME, unix_ms: 9 };
        assert!(matches!(bench.refused(recover.clone()), Refusal::WrongState { .. }));
        bench.open("a", false, true);
        bench.ok(recover.clone());
        assert_eq!(bench.machine.volumes[&VOLUME].recover_unix_ms, Some(9));
        let finish = |epoch| Command::FinishRecovery { volume: VOLUME, epoch: Epoch(epoch) };
        assert!(matches!(bench.refused(finish(0)), Refusal::Superseded { .. }));
        bench.ok(finish(1));
        assert_eq!(bench.machine.volumes[&VOLUME].recover_unix_ms, None);
        bench.ok(recover);
        bench.open("a", false, true);
        assert_eq!(bench.machine.volumes[&VOLUME].recover_unix_ms, None, "a new session clears it");
    }

    #[test]
    fn no_op_command_keeps_the_revision() {
        let mut bench = Bench::ready();
        let revision = bench.machine.revision;
        bench.ok(Command::RegisterGateway { gateway: gateway("a") });
        bench.ok(Command::ReportPools { node: NodeId(1), pools: vec![pool(1, "p1", 4 << 20)] });
        bench.ok(Command::ReplicaReady { node: NodeId(1), replica: rid(11) });
        assert_eq!(bench.machine.revision, revision);
        assert!(matches!(
            bench.refused(Command::Init {
                definition: ClusterDefinition { id: ClusterId(Uuid::from_u128(78)), ..definition() }
            }),
            Refusal::OtherCluster { .. }
        ));
    }

    #[test]
    fn snapshot_restores_identical_state() {
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        bench.set(1, 1, &[11, 12]);
        let restored = Metadata::decode(&bench.machine.encode()).unwrap();
        assert_eq!(restored, bench.machine);
        assert_eq!(restored.hash(), bench.machine.hash());
    }

    #[test]
    fn first_in_sync_set_is_sorted_by_replica_id() {
        let mut bench = Bench::ready();
        let id = VolumeId(Uuid::from_u128(9));
        let mut create = bench.create(id, "other", 20);
        let Command::CreateVolume { mirrors, .. } = &mut create else { unreachable!() };
        mirrors[0].replicas.reverse();
        bench.ok(create);
        (1..=3).for_each(|n| _ = bench.ok(Command::ReplicaReady { node: NodeId(n), replica: rid(20 + u128::from(n)) }));
        assert_eq!(bench.machine.volumes[&id].mirrors[0].in_sync.members, [21, 22, 23].map(rid));
        assert_eq!(Metadata::decode(&bench.machine.encode()).unwrap(), bench.machine);
    }

    #[test]
    fn mirrors_of_one_volume_cannot_share_the_same_free_space() {
        let mut bench = Bench::ready();
        // Each pool has room for three more.
        for (stripes, fits) in [(4, false), (3, true)] {
            let mut command = bench.create(VolumeId(Uuid::from_u128(9)), "other", 20);
            let Command::CreateVolume { spec, mirrors, .. } = &mut command else { unreachable!() };
            (spec.stripes, spec.size) = (stripes, u64::from(stripes) << 20);
            let first = mirrors[0].clone();
            let planned = (1..=u128::from(stripes)).map(|m| {
                let mut mirror = first.clone();
                mirror.replicas.iter_mut().zip(1..).for_each(|(replica, n)| replica.id = rid(100 * m + n));
                mirror
            });
            *mirrors = planned.collect();
            let answer = bench.run(command);
            assert_eq!(!matches!(answer, Answer::Refused(_)), fits, "{stripes}: {answer:?}");
        }
    }

    #[test]
    fn settings_are_bounded_and_nodes_report_only_their_own_pools() {
        let mut bench = Bench::ready();
        let set = |n: usize, value: &str| Command::ChangeSetting { key: format!("k{n}"), value: Some(value.into()) };
        (0..MAX_SETTINGS).for_each(|n| _ = bench.ok(set(n, "old")));
        assert!(matches!(bench.refused(set(MAX_SETTINGS, "old")), Refusal::Invalid { .. }));
        bench.ok(set(0, "new"));
        assert_eq!(bench.machine.settings["k0"], "new");
        // Another node's pool, and a pool on a witness.
        for (node, of) in [(1, 2), (4, 4)] {
            let report = Command::ReportPools { node: NodeId(node), pools: vec![pool(of, "p9", 1 << 20)] };
            assert!(matches!(bench.refused(report), Refusal::Invalid { .. }), "reported by {node}");
        }
    }

    #[test]
    fn long_reason_is_truncated_at_a_character_boundary() {
        let mut bench = Bench::with_volume();
        let reason = format!("x{}", "é".repeat(600));
        bench.ok(Command::ReplicaFailed { node: NodeId(1), replica: rid(11), reason });
        let failure = bench.machine.volumes[&VOLUME].mirrors[0].replicas[0].failure.clone();
        assert_eq!(failure, Some(format!("x{}", "é".repeat(MAX_REASON / 2 - 1))));
    }

    #[test]
    fn pool_that_shrank_below_its_replicas_has_no_free_space() {
        let mut bench = Bench::ready();
        bench.ok(Command::ReportPools { node: NodeId(1), pools: vec![pool(1, "p1", 0)] });
        let refusal = bench.refused(bench.create(VolumeId(Uuid::from_u128(9)), "other", 20));
        assert!(matches!(refusal, Refusal::NoSpace { available: 0, .. }), "{refusal:?}");
    }

    #[test]
    fn a_cluster_is_defined_once() {
        let mut bench = Bench::ready();
        let (control_addr, data_addr) = ("there:1".to_owned(), "there:2".to_owned());
        bench.ok(Command::UpdateMember { node: NodeId(2), control_addr, data_addr });
        let members = bench.machine.members.clone();
        // A member with an empty log sends this.
        bench.ok(Command::Init { definition: definition() });
        assert_eq!(bench.machine.members, members);
    }
}

//! The replicated state, and the dispatch of commands to the submodules that apply them.
//!
//! Refusals are stored among the remembered answers, so their text is part of the state. Members of different versions
//! must hold identical state: do not reword a refusal that [`Metadata::apply`] can return.

pub mod access;
mod answers;
#[doc(hidden)]
pub mod api_tokens;
#[doc(hidden)]
pub mod backups;
pub mod events;
pub mod healing;
mod iqn;
mod members;
pub mod membership;
mod options;
pub mod partners;
pub mod recovery;
pub mod remote;
mod rename;
pub mod reservations;
pub mod resize;
pub mod security;
mod sessions;
#[doc(hidden)]
pub mod snapshots;
mod volumes;

use std::collections::{BTreeMap, VecDeque};

use proto::cluster::*;
use proto::id::*;
use proto::level::FeatureLevel;
use uuid::Uuid;

pub(super) use self::answers::Remembered;
pub use self::answers::{Answer, MAX_ANSWERS};
#[doc(hidden)]
pub use self::sessions::LibraryCommand;
use super::command::{Command, Proposal};

/// Most volumes, including tombstones. `CreateVolume` is then refused.
pub const MAX_VOLUMES: usize = 8192;
/// [`MAX_VOLUMES`] below [`FeatureLevel::MANY_VOLUMES`].
const OLD_MAX_VOLUMES: usize = 1024;
/// Most mirrors over all volumes, which bounds views and snapshots. `CreateVolume` is then refused.
const MAX_ALL_MIRRORS: usize = 5 * MAX_VOLUMES;
// Older members do not check the mirrors, so their limit must be out of reach at the older levels.
const _: () = assert!(OLD_MAX_VOLUMES * proto::limits::MAX_MIRRORS <= MAX_ALL_MIRRORS);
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
    pub(super) healing: healing::HealingState,
    pub(super) membership: membership::MembershipState,
    pub(super) security: security::SecurityState,
    pub(super) api_tokens: BTreeMap<String, ApiToken>,
    pub(super) events: events::EventLog,
    pub(super) backups: Backups,
    pub(super) snapshots: snapshots::SnapshotState,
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

    /// The whole state, as gateways and the CLI see it.
    pub fn view(&self, stale: bool) -> ClusterView {
        self.view_with(stale, self.volumes.values().cloned().collect())
    }

    /// A view of only the volumes with this name or id, and of their origins.
    pub(crate) fn view_of_volume(&self, name_or_id: &str) -> ClusterView {
        let id = name_or_id.parse::<VolumeId>().ok();
        let named = self.volumes.values().filter(|volume| volume.name == name_or_id || Some(volume.id) == id);
        let with_origins = named.flat_map(|it| [Some(it.id), it.snapshots.origin.map(|origin| origin.volume)]);
        let ids: std::collections::BTreeSet<VolumeId> = with_origins.flatten().collect();
        let mut view = self.view_with(false, ids.iter().filter_map(|id| self.volumes.get(id)).cloned().collect());
        for token in &mut view.security.api_tokens {
            token.volumes = &token.volumes & &ids;
        }
        view
    }

    /// A view that lists only these volumes.
    pub(crate) fn view_with(&self, stale: bool, volumes: Vec<VolumeInfo>) -> ClusterView {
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
            backups: self.backups.clone(),
            volumes,
            iqn_prefix: self.iqn_prefix(),
            security: self.security_view(),
            membership: self.membership_view(),
            healing: self.healing_view(),
        }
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
        let mut change = Change(false);
        let answer = self.execute(term, command, &mut change).unwrap_or_else(Answer::Refused);
        if change.0 {
            self.tidy_backups(&mut change);
            self.revision = index;
        }
        if !matches!(answer, Answer::Refused(Refusal::Rejudge { .. })) {
            self.remember(request.id, index, answer.clone());
        }
        answer
    }

    fn execute(&mut self, term: u64, command: Command, change: &mut Change) -> Result<Answer, Refusal> {
        self.admit(&command)?;
        self.guard_backups(&command)?;
        match command {
            Command::Init { definition } => self.init(definition, change),
            Command::RaiseFeatureLevel { level } => {
                let raised = self.feature_level.max(level);
                change.set(&mut self.feature_level, raised);
                Ok(Answer::Done)
            }
            Command::UpdateMember { node, control_addr, data_addr } => {
                self.update_member(node, control_addr, data_addr, change)
            }
            Command::ReportPools { node, pools } => self.report_pools(node, pools, change),
            Command::RegisterGateway { gateway } => self.register_gateway(gateway, change),
            Command::RemoveGateway { name } => self.remove_gateway(name, change),
            Command::CreateVolume { volume, spec, mirrors, unix_ms } => {
                self.create_volume(volume, spec, mirrors, VolumeSnapshots::default(), unix_ms, change)
            }
            Command::ReplicaReady { node, replica } => self.replica_ready(node, replica, change),
            Command::ReplicaFailed { node, replica, reason } => self.replica_failed(node, replica, reason, change),
            Command::ReplicaDeleted { node, replica } => self.replica_deleted(node, replica, change),
            Command::DeleteVolume { volume } => self.delete_volume(volume, change),
            Command::ExportVolume { volume, gateway } => self.export_volume(volume, gateway, change),
            Command::OpenSession { volume, gateway, take_over, verdict } => {
                self.open_session(term, volume, gateway, take_over, verdict, change)
            }
            Command::CloseSession { volume, epoch, clean } => self.close_session(volume, epoch, clean, change),
            Command::ChangeSet { volume, mirror, epoch, expected, members, awaited } => {
                let found = self.mirror_to_change(volume, mirror, epoch, expected)?;
                sessions::change_set(found, expected, members, awaited, change).map(Answer::Set)
            }
            Command::RecoverVolume { volume, unix_ms } => self.recover_volume(volume, unix_ms, change),
            Command::FinishRecovery { volume, epoch } => self.finish_recovery(volume, epoch, change),
            Command::SetVolume { volume, resync_limit } => self.set_volume(volume, resync_limit, change),
            Command::ChangeOptions { volume, change: asked } => self.change_options(volume, *asked, change),
            Command::RenameVolume { volume, name } => self.rename_volume(volume, name, change),
            Command::ChangeSetting { key, value } => self.change_setting(key, value, change),
            Command::SetIqnPrefix { prefix } => self.set_iqn_prefix(prefix, change),
            Command::Security(command) => self.apply_security(command, change),
            Command::ApiTokens(command) => self.apply_api_tokens(term, command, change),
            Command::Membership(command) => self.apply_membership(command, change),
            Command::Resize(command) => self.apply_resize(command, change),
            Command::Healing(command) => self.apply_healing(command, change),
            Command::Events(command) => self.apply_events(command, change),
            Command::Reservations(command) => self.apply_reservations(command, change),
            Command::Partners(command) => self.apply_partners(command, change),
            Command::Library(command) => self.apply_library(command, change),
            Command::Backups(command) => self.apply_backups(command, change),
            Command::Remote(command) => self.apply_remote(command, change),
            Command::Access(command) => self.apply_access(command, change),
            Command::Snapshots(command) => self.apply_snapshots(command, change),
        }
    }
}

/// Most volumes at this feature level.
pub(super) fn max_volumes(level: FeatureLevel) -> usize {
    if level >= FeatureLevel::MANY_VOLUMES { MAX_VOLUMES } else { OLD_MAX_VOLUMES }
}

/// Records whether a command changed the state, and so needs a new revision.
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

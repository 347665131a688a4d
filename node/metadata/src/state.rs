//! The replicated state, and the dispatch of commands to the submodules that apply them.
//!
//! Refusals are stored among the remembered answers, so their text is part of the state. Members of
//! different versions must hold identical state, so never reword a [`Refused`] that a command can
//! get.

pub mod access;
#[doc(hidden)]
pub mod api_tokens;
#[doc(hidden)]
pub mod backups;
mod cluster;
mod encoding;
pub mod events;
pub mod healing;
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

use std::collections::BTreeMap;

use proto_base::id::*;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

#[doc(hidden)]
pub use self::sessions::LibraryCommand;
use super::command::{Command, Proposal};
pub use super::parts::answers::{Answer, MAX_ANSWERS};
pub use super::parts::gateways::MAX_GATEWAYS;
pub use super::parts::healing::MIN_RESYNC_LIMIT;
pub use super::parts::pools::MAX_POOLS;
pub use super::parts::settings::MAX_SETTINGS;
pub use super::parts::volumes::MAX_VOLUMES;
use super::parts::{
    Answers, ApiTokens, BackupState, Catalogues, Change, EventLog, Gateways, Healing, MAX_REASON,
    Members, Pools, SecurityState, Settings, Volumes,
};

/// The cluster's metadata as of one log index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    cluster: Option<(ClusterId, String)>,
    feature_level: FeatureLevel,
    /// Index of the last applied entry.
    applied: u64,
    /// See [`Self::revision`].
    revision: u64,
    members: Members,
    pools: Pools,
    gateways: Gateways,
    volumes: Volumes,
    settings: Settings,
    healing: Healing,
    security: SecurityState,
    api_tokens: ApiTokens,
    events: EventLog,
    notifiers: super::parts::Notifiers,
    backups: BackupState,
    catalogues: Catalogues,
    answers: Answers,
}

impl Metadata {
    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }
    /// Index of the last entry that changed the state. It also advances whenever it lags far behind
    /// the log.
    pub fn revision(&self) -> u64 {
        self.revision
    }
    /// The cluster's id, once `Init` has been applied.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.as_ref().map(|(id, _)| *id)
    }
    /// The cluster's feature level. It never decreases.
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }
    /// The members by id.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        self.members.by_id()
    }
    /// The volumes by id, tombstones included.
    pub fn volumes(&self) -> &BTreeMap<VolumeId, VolumeInfo> {
        self.volumes.by_id()
    }
    /// The gateways by name.
    pub fn gateways(&self) -> &BTreeMap<String, GatewayInfo> {
        self.gateways.by_name()
    }
    /// A node's pools.
    pub fn pools_of(&self, node: NodeId) -> impl Iterator<Item = &Pool> {
        self.pools.iter().filter(move |pool| pool.node == node)
    }
    pub(super) fn pool(&self, node: NodeId, name: &str) -> Option<&Pool> {
        self.pools.get(node, name)
    }
    /// The remembered answer to a request.
    pub fn answer(&self, request: RequestId) -> Option<&Answer> {
        self.answers.get(request)
    }

    /// The whole state, as gateways and the CLI see it.
    pub fn view(&self, stale: bool) -> ClusterView {
        self.view_with(stale, self.volumes.iter().cloned().collect())
    }

    /// Applies an empty entry that raft wrote itself. Only the applied index changes.
    pub fn apply_empty(&mut self, index: u64) {
        self.advance(index);
    }

    fn advance(&mut self, index: u64) {
        assert!(
            index == self.applied + 1,
            "entry {index} applied after {}",
            self.applied
        );
        self.applied = index;
    }

    fn execute(
        &mut self,
        term: u64,
        command: Command,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        self.check_level(&command)?;
        self.guard_backups(&command)?;
        let done = |()| Answer::Done;
        match command {
            Command::Init { definition } => self.init(definition, change),
            Command::RaiseFeatureLevel { level } => {
                let raised = self.feature_level.max(level);
                if !self.keeps_marks() && raised >= FeatureLevel::BACKUP_VERIFICATION {
                    self.backups.adopt_marks(self.cluster().unwrap_or_default());
                }
                change.set(&mut self.feature_level, raised);
                Ok(Answer::Done)
            }
            Command::UpdateMember {
                node,
                control_addr,
                data_addr,
            } => self
                .members
                .set_addresses(node, control_addr, data_addr, change)
                .map(done),
            Command::ReportPools { node, pools } => self
                .pools
                .report(node, pools, &self.members, change)
                .map(done),
            Command::RegisterGateway { gateway } => {
                let daemon = Principal::Gateway(gateway.name.clone());
                self.gateways.register(gateway, change)?;
                self.members.set_shutting_down(daemon, false, change);
                Ok(Answer::Done)
            }
            Command::RemoveGateway { name } => self.remove_gateway(name, change),
            Command::CreateVolume {
                volume,
                spec,
                mirrors,
                unix_ms,
            } => self.create_blank_volume(volume, spec, mirrors, unix_ms, change),
            Command::ReplicaReady { node, replica } => {
                self.volumes.replica_ready(node, replica, change).map(done)
            }
            Command::ReplicaFailed {
                node,
                replica,
                reason,
            } => self
                .volumes
                .replica_failed(node, replica, reason, change)
                .map(done),
            Command::ReplicaDeleted { node, replica } => self
                .volumes
                .replica_deleted(node, replica, change)
                .map(done),
            Command::DeleteVolume { volume } => self.delete_volume(volume, change),
            Command::ExportVolume { volume, gateway } => {
                self.export_volume(volume, gateway, change)
            }
            Command::OpenSession {
                volume,
                gateway,
                take_over,
                verdict,
            } => self.open_session(term, volume, gateway, take_over, verdict, change),
            Command::CloseSession {
                volume,
                epoch,
                clean,
            } => self.close_session(volume, epoch, clean, change),
            Command::ChangeSet {
                volume,
                mirror,
                epoch,
                expected,
                members,
                awaited,
            } => {
                let found = self
                    .volumes
                    .mirror_to_change(volume, mirror, epoch, expected)?;
                sessions::change_set(found, expected, members, awaited, change).map(Answer::Set)
            }
            Command::RecoverVolume { volume, unix_ms } => {
                self.recover_volume(volume, unix_ms, change)
            }
            Command::FinishRecovery { volume, epoch } => {
                self.finish_recovery(volume, epoch, change)
            }
            Command::SetVolume {
                volume,
                resync_limit,
            } => self.set_volume(volume, resync_limit, change),
            Command::ChangeOptions {
                volume,
                change: asked,
            } => self.change_options(volume, *asked, change),
            Command::RenameVolume { volume, name } => self.rename_volume(volume, name, change),
            Command::ChangeSetting { key, value } => {
                self.settings.set(key, value, change).map(done)
            }
            Command::SetIqnPrefix { prefix } => self
                .settings
                .set_iqn_prefix(prefix, !self.volumes.is_empty(), change)
                .map(done),
            Command::Security(command) => self.apply_security(command, change),
            Command::ApiTokens(command) => self.apply_api_tokens(term, command, change),
            Command::Membership(command) => self.apply_membership(command, change),
            Command::Resize(command) => self.apply_resize(command, change),
            Command::Healing(command) => self.apply_healing(command, change),
            Command::Events(command) => self.apply_events(command, change),
            Command::Notifiers(command) => self
                .notifiers
                .apply(command, &self.members, self.feature_level, change)
                .map(done),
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

#[doc(hidden)]
impl Metadata {
    /// A view of only the volumes with this name or id, and of their origins.
    pub fn view_of_volume(&self, name_or_id: &str) -> ClusterView {
        let id = name_or_id.parse::<VolumeId>().ok();
        let named = self
            .volumes
            .iter()
            .filter(|volume| volume.name == name_or_id || Some(volume.id) == id);
        let with_origins =
            named.flat_map(|it| [Some(it.id), it.snapshots.origin.map(|origin| origin.volume)]);
        let ids: std::collections::BTreeSet<VolumeId> = with_origins.flatten().collect();
        let mut view = self.view_with(
            false,
            ids.iter()
                .filter_map(|id| self.volumes.get(id))
                .cloned()
                .collect(),
        );
        for token in &mut view.security.api_tokens {
            token.volumes = &token.volumes & &ids;
            token
                .tenancy
                .accounts
                .retain(|volume, _| ids.contains(volume));
        }
        view
    }

    /// A view that is not stale, and lists no volume.
    pub fn view_without_volumes(&self) -> ClusterView {
        self.view_with(false, Vec::new())
    }

    /// A view that lists only these volumes.
    pub fn view_with(&self, stale: bool, volumes: Vec<VolumeInfo>) -> ClusterView {
        let (id, name) = self.cluster.clone().unwrap_or_default();
        ClusterView {
            id,
            name,
            revision: self.revision,
            stale,
            feature_level: self.feature_level,
            members: self.members.iter().cloned().collect(),
            pools: self.pools.iter().cloned().collect(),
            gateways: self.gateways().values().cloned().collect(),
            backups: self.backups().clone(),
            volumes,
            iqn_prefix: self.settings.iqn_prefix(),
            trash_ms: self.settings.trash_ms(),
            security: SecurityView {
                notifiers: self.notifiers.view(),
                mutes: self.notifiers.mutes(),
                ..self
                    .security
                    .view(&self.members, &self.gateways, &self.api_tokens)
            },
            membership: self.members.view().clone(),
            healing: self.healing.view().clone(),
        }
    }

    /// Applies the entry `index`, which the leader of `term` appended. Entries must arrive in
    /// order, once each.
    ///
    /// A new refusal is also returned in its typed form, which is not part of the state.
    ///
    /// # Panics
    /// When an index is skipped or repeated.
    pub fn apply_entry(
        &mut self,
        index: u64,
        term: u64,
        proposal: Proposal,
    ) -> (Answer, Option<Refused>) {
        self.advance(index);
        // Clients base requests on a revision (`since`). If a long run of commands changes nothing,
        // the revision must still stay ahead of the forgotten answers, or every new request would
        // be refused.
        if index - self.revision > MAX_ANSWERS as u64 / 2 {
            self.revision = index;
        }
        let Proposal { request, command } = proposal;
        if let Some(answer) = self.answers.recall(request) {
            return (answer, None);
        }
        let mut change = Change::default();
        let (answer, refused) = match self.execute_and_account(term, command, &mut change) {
            Ok(answer) => (answer, None),
            Err(refused) => (Answer::Refused(refused.stored()), Some(refused)),
        };
        if change.is_marked() {
            self.tidy_trash(&mut change);
            self.tidy_backups(&mut change);
            self.revision = index;
        }
        self.answers.remember(request, index, &answer);
        (answer, refused)
    }
}

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
#[cfg(test)]
mod level_5_tests;
#[cfg(test)]
pub(crate) mod tests;

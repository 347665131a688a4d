//! Keeps the session table's access lists equal to the metadata, fetches their CHAP secrets, and
//! serves the `Initiators` gRPC service. Secrets stay in memory, and only for as long as their
//! volume is exported here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client_control::control::ControlClient;
use client_export::access::Policy;
use client_export::table::{SessionInfo, SessionTable};
use proto_cluster::cluster::{
    ChapSecrets, ClusterView, SHARE_HOST_PREFIX, VolumeAccess, VolumeInfo,
};
use proto_grpc::pb::{self, initiators_server};
use tokio::sync::Notify;
use tonic::{Request, Response, Status};

use super::RETRY;

#[derive(Default)]
struct State {
    /// The revision of `lists`; 0 until a current view has been seen.
    revision: u64,
    /// By target name.
    lists: BTreeMap<String, VolumeAccess>,
    /// The lists that came with sessions and are newer than `revision`.
    newer: BTreeMap<String, SessionList>,
    secrets: BTreeMap<String, ChapSecrets>,
    /// The targets that lack a secret.
    awaiting: Vec<String>,
    /// The shares that are open here, by target name. Each admits at most its current mount.
    mounts: BTreeMap<String, Policy>,
}

/// An access list that came with a session.
struct SessionList {
    revision: u64,
    list: VolumeAccess,
}

/// The list that the gateway applies. No host may write beneath a share's file system.
pub(super) fn list_of(volume: &VolumeInfo) -> VolumeAccess {
    match volume.share() {
        Some(_) => VolumeAccess {
            restricted: true,
            entries: Vec::new(),
        },
        None => volume.access.clone(),
    }
}

pub(super) struct Access {
    gateway: String,
    table: SessionTable,
    /// On a remote gateway, this replaces every access list.
    local: Option<Policy>,
    state: Mutex<State>,
    fetch: Notify,
}

impl Access {
    /// Refuses all logins until [`Self::follow`] has seen a current view.
    pub(super) fn new(gateway: String, table: SessionTable, local: Option<Policy>) -> Arc<Self> {
        table.restrict(BTreeMap::new());
        Arc::new(Self {
            gateway,
            table,
            local,
            state: Mutex::default(),
            fetch: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a view. The first one must be current, because an old one may admit an initiator
    /// that has been revoked. Returns false if it has ignored the view for that reason.
    pub(super) fn follow(&self, view: &ClusterView, is_current: bool) -> bool {
        let mut state = self.state();
        if state.revision == 0 && !is_current {
            return false;
        }
        if state.revision == view.revision {
            return true;
        }
        state.lists.clear();
        for volume in view
            .volumes
            .iter()
            .filter(|volume| volume.is_served_by(&self.gateway))
        {
            state
                .lists
                .insert(view.target_name(volume), list_of(volume));
        }
        state.revision = view.revision;
        self.update(&mut state);
        true
    }

    /// Applies the list that came with a volume's session, until the view has caught up with
    /// `revision`. A partner that was cut off may take over before it has seen a revocation, and
    /// must not serve the revoked host.
    pub(super) fn adopt(&self, target: &str, revision: u64, list: &VolumeAccess) {
        let mut state = self.state();
        if (1..revision).contains(&state.revision) {
            state.newer.insert(
                target.to_owned(),
                SessionList {
                    revision,
                    list: list.clone(),
                },
            );
            if state.lists.get(target) != Some(list) {
                self.update(&mut state);
            }
        }
    }

    /// Admits a share's mount, or with `None` ends it for good (F2).
    pub(super) fn set_mount(&self, target: &str, policy: Option<Policy>) {
        let mut state = self.state();
        let has_ended = policy.is_none();
        state.mounts.remove(target);
        state
            .mounts
            .extend(policy.map(|it| (target.to_owned(), it)));
        self.enforce(&mut state);
        // The table keeps the sessions of a target that has lost its list.
        if has_ended {
            for session in self.table.sessions() {
                if session.target == target && session.initiator.starts_with(SHARE_HOST_PREFIX) {
                    self.table.disconnect(target, &session.initiator);
                }
            }
        }
    }

    fn update(&self, state: &mut State) {
        state
            .newer
            .retain(|_, newer| newer.revision > state.revision);
        state.lists.extend(
            state
                .newer
                .iter()
                .map(|(target, newer)| (target.clone(), newer.list.clone())),
        );
        self.enforce(state);
        if !state.awaiting.is_empty() {
            self.fetch.notify_one();
        }
    }

    fn enforce(
        &self,
        State {
            lists,
            secrets,
            awaiting,
            mounts,
            ..
        }: &mut State,
    ) {
        if let Some(local) = &self.local {
            return self.table.restrict(
                lists
                    .keys()
                    .map(|target| (target.clone(), local.clone()))
                    .collect(),
            );
        }
        let entries = lists.values().flat_map(|list| &list.entries);
        let used: BTreeSet<_> = entries
            .filter_map(|entry| Some(&entry.chap.as_ref()?.sealed))
            .collect();
        secrets.retain(|sealed, _| used.contains(sealed));
        let mut policies: BTreeMap<_, _> = lists
            .iter()
            .map(|(target, list)| (target.clone(), Policy::new(list.clone(), secrets)))
            .collect();
        *awaiting = policies
            .iter()
            .filter(|(_, it)| it.awaits_secrets())
            .map(|(target, _)| target.clone())
            .collect();
        policies.extend(mounts.clone());
        self.table.restrict(policies);
    }

    /// Fetches secrets from the storage nodes whenever one is missing. Never returns.
    pub(super) async fn fetch_secrets(self: Arc<Self>, control: ControlClient) {
        let mut last_problem = String::new();
        loop {
            self.fetch.notified().await;
            let revision = self.state().revision;
            let fetched = control.chap_secrets(&self.gateway, revision).await;
            let problem = {
                let mut state = self.state();
                let problem = fetched
                    .map(|secrets| state.secrets.extend(secrets))
                    .err()
                    .map(|error| error.to_string());
                self.enforce(&mut state);
                // A newer revision has requested its own fetch.
                if state.awaiting.is_empty() || state.revision != revision {
                    last_problem.clear();
                    continue;
                }
                problem.unwrap_or_else(|| "the storage node did not provide all of them".into())
            };
            if last_problem != problem {
                tracing::warn!(error = %problem, "CHAP secrets not fetched; their initiators cannot log in yet");
                last_problem = problem;
            }
            tokio::time::sleep(RETRY).await;
            self.fetch.notify_one();
        }
    }

    fn reply(
        &self,
        sessions: impl FnOnce() -> Vec<SessionInfo>,
    ) -> Response<pb::InitiatorSessions> {
        // Under this lock, the sessions reflect the revision.
        let state = self.state();
        let mut sessions = sessions();
        // A share's server comes and goes with the volume's session, so it is not a user.
        sessions.retain(|session| !session.initiator.starts_with(SHARE_HOST_PREFIX));
        let sessions = sessions.into_iter().map(|session| pb::InitiatorSession {
            target: session.target,
            initiator: session.initiator,
            alias: session.alias,
            address: session.peer.to_string(),
            read_only: session.read_only,
            chap_user: session.chap_user.unwrap_or_default(),
            mutual_chap: session.mutual_chap,
            age_ms: session.since.elapsed().as_millis() as u64,
            ending: session.ending,
        });
        Response::new(pb::InitiatorSessions {
            gateway: self.gateway.clone(),
            revision: state.revision,
            awaiting_secrets: state.awaiting.clone(),
            sessions: sessions.collect(),
        })
    }
}

#[tonic::async_trait]
impl initiators_server::Initiators for Access {
    async fn list_sessions(
        &self,
        _: Request<pb::ListSessionsRequest>,
    ) -> Result<Response<pb::InitiatorSessions>, Status> {
        Ok(self.reply(|| self.table.sessions()))
    }

    async fn disconnect_initiator(
        &self,
        request: Request<pb::DisconnectInitiatorRequest>,
    ) -> Result<Response<pb::InitiatorSessions>, Status> {
        let request = request.into_inner();
        Ok(self.reply(|| self.table.disconnect(&request.target, &request.initiator)))
    }
}

#[cfg(test)]
mod tests {
    use client_export::Termination;
    use client_export::table::Candidate;
    use proto_cluster::cluster::AccessEntry;

    use super::*;

    #[test]
    fn list_that_came_with_a_session_revokes_a_host_before_the_view_does() {
        let table = SessionTable::default();
        let peer = std::net::SocketAddr::from(([10, 0, 0, 1], 1));
        let access = Access::new("partner".into(), table.clone(), None);
        let view = |revision| ClusterView {
            revision,
            ..ClusterView::default()
        };
        let list = |initiator: &str| VolumeAccess {
            restricted: true,
            entries: vec![AccessEntry {
                initiator: initiator.into(),
                ..AccessEntry::default()
            }],
        };
        access.follow(&view(1), true);
        access.adopt("tank", 2, &list("a"));
        let grant = table.admit("tank", "a", peer.ip()).unwrap();
        let login = Candidate {
            target: Some("tank"),
            initiator: "a",
            alias: "",
            peer,
            grant: &grant,
            is_mutual: false,
        };
        let (_handle, mut ended) = table.enter(&login).unwrap();
        access.adopt("tank", 5, &list("b"));
        assert_eq!(ended.try_recv(), Ok(Termination::Revoked));
        for (revision, is_adopted) in [(4, true), (5, false)] {
            access.follow(&view(revision), true);
            assert_eq!(
                table.admit("tank", "b", peer.ip()).is_ok(),
                is_adopted,
                "{revision}"
            );
        }
    }
}

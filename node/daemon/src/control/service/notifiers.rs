//! The `Notifiers` gRPC service, and a member's connection to the code that sends notifications.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use node_metadata::NotifierCommand;
use node_metadata::state::events::EventsCommand;
use proto_grpc::pb::admin_client::AdminClient;
use proto_grpc::pb::notifiers_client::NotifiersClient;
use proto_grpc::pb::notifiers_server::Notifiers;
use proto_tls::tls::{Dial, Expect};
use tokio::sync::watch;
use tonic::transport::Channel;
use uuid::Uuid;

use super::*;
use crate::control::driver::Shown;

/// Timeout for a request to another member, and for the leader's own status.
const TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// A longer status is refused.
const MAX_STATUS_BYTES: usize = 256 << 20;

/// What a member keeps for its notifiers outside raft.
#[derive(Default)]
pub(super) struct NotifierTable {
    /// By notifier, the loss of the quorum that was reported and that raft has not recorded yet.
    outages: Mutex<BTreeMap<Uuid, Uuid>>,
    /// By address.
    channels: Mutex<BTreeMap<String, Channel>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Another member's answer about a loss of the quorum.
#[derive(Clone, Copy, Debug)]
pub struct PeerOutage {
    pub member: NodeId,
    pub has_leader: bool,
    /// Set if the member knows that the notifier has reported the loss.
    pub outage: Option<Uuid>,
}

#[doc(hidden)]
impl Services {
    /// Follows what the member has applied, once it has a cluster.
    pub fn follow(&self) -> Option<watch::Receiver<Shown>> {
        Some(self.handle().ok()?.shown())
    }

    /// The leader's status, whichever member leads.
    pub async fn leader_status(&self) -> Option<ClusterStatus> {
        let Some(addr) = self.other_leader() else {
            return tokio::time::timeout(TIMEOUT, self.status_if_leading())
                .await
                .ok()?;
        };
        let mut client =
            AdminClient::new(self.channel_to(&addr)?).max_decoding_message_size(MAX_STATUS_BYTES);
        let reply = tokio::time::timeout(TIMEOUT, client.status(pb::StatusRequest::default()))
            .await
            .ok()?
            .ok()?;
        ClusterStatus::try_from(reply.into_inner()).ok()
    }

    /// Records a report in raft. It waits for a quorum.
    pub async fn report_for_notifier(&self, id: Uuid, report: NotifierReport) {
        let Ok(handle) = self.handle() else { return };
        if let Err(refusal) = handle
            .carry_out(Command::Notifiers(NotifierCommand::Report { id, report }))
            .await
        {
            tracing::info!(%refusal, "a notifier's report was not recorded");
        }
    }

    /// Ends a mute whose finding has gone, and records that as an event. It does not wait for a
    /// quorum, because the operator may have renewed the mute by then.
    pub async fn end_mute(&self, mute: &Mute) {
        let Ok(handle) = self.handle() else { return };
        let key = mute.alert.key.clone();
        let unmute = Command::Notifiers(NotifierCommand::Change(NotifierRequest::Unmute { key }));
        let Ok(Ok(_)) = tokio::time::timeout(TIMEOUT, handle.carry_out(unmute)).await else {
            return tracing::info!(finding = %mute.alert.id(), "a mute was not ended yet");
        };
        let message = format!("a mute has ended with its finding: {}", mute.alert.cause);
        let event = ClusterEvent {
            unix_ms: crate::control::driver::now().unix_ms,
            ..ClusterEvent::new(Severity::Info, EventKind::Command, message)
        };
        let record = Command::Events(EventsCommand::Record {
            events: vec![event],
            through: 0,
        });
        _ = tokio::time::timeout(TIMEOUT, handle.carry_out(record)).await;
    }

    /// Sets what other members learn from [`Self::ask_about_outage`].
    pub fn publish_outage(&self, notifier: Uuid, outage: Option<Uuid>) {
        let mut outages = locked(&self.notifiers.outages);
        match outage {
            Some(outage) => outages.insert(notifier, outage),
            None => outages.remove(&notifier),
        };
    }

    /// Returns `None` if the member does not answer.
    pub async fn ask_about_outage(&self, member: &Member, notifier: Uuid) -> Option<PeerOutage> {
        let mut client = NotifiersClient::new(self.channel_to(&member.control_addr)?);
        let request = client.get_outage(pb::GetOutageRequest {
            notifier: notifier.to_string(),
        });
        let reply = tokio::time::timeout(TIMEOUT, request)
            .await
            .ok()?
            .ok()?
            .into_inner();
        Some(PeerOutage {
            member: member.id,
            has_leader: reply.has_leader,
            outage: reply.outage.parse().ok(),
        })
    }

    fn channel_to(&self, addr: &str) -> Option<Channel> {
        let view = self.shown()?.view;
        let mut channels = locked(&self.notifiers.channels);
        channels.retain(|known, _| {
            view.members
                .iter()
                .any(|member| member.control_addr == *known)
        });
        if !channels.contains_key(addr) {
            let channel = self
                .tls
                .channel(addr, Expect::Member(None), &Dial::new(TIMEOUT, KEEP_ALIVE))
                .ok()?;
            channels.insert(addr.to_owned(), channel);
        }
        channels.get(addr).cloned()
    }
}

#[tonic::async_trait]
impl Notifiers for Services {
    async fn change_notifier(&self, rpc: Rpc<pb::ChangeNotifierRequest>) -> Answer<pb::Done> {
        let has_token = proto_tls::tls::token_policy::token_in(rpc.extensions()).is_some();
        let message = rpc.into_inner();
        let request: NotifierRequest =
            proto_cluster::json::from_document("change", &message.change).map_err(bad)?;
        if let NotifierRequest::Add(spec) = &request {
            spec.check().map_err(to_status)?;
            if has_token && matches!(spec.target, NotifierTarget::Command { .. }) {
                return Err(to_status(TokenDenial::CommandNotifier));
            }
            // The secrets never leave the members, so an admin compares them by repeating the
            // request with the notifier's id.
            let view = self.handle()?.shown().borrow().view.clone();
            if !has_token && view.notifier(spec.id).is_some_and(|it| it.spec == *spec) {
                let revision = view.revision;
                return Ok(Response::new(pb::Done { revision }));
            }
        }
        self.done(
            message.request,
            Command::Notifiers(NotifierCommand::Change(request)),
        )
        .await
    }

    async fn get_outage(&self, rpc: Rpc<pb::GetOutageRequest>) -> Answer<pb::GetOutageReply> {
        let invalid = |_| to_status(Malformed::NotUuid { field: "notifier" });
        let notifier = Uuid::parse_str(&rpc.get_ref().notifier).map_err(invalid)?;
        let has_leader = self.handle()?.shown().borrow().leader.is_some();
        let outage = locked(&self.notifiers.outages)
            .get(&notifier)
            .map(Uuid::to_string)
            .unwrap_or_default();
        Ok(Response::new(pb::GetOutageReply { has_leader, outage }))
    }
}

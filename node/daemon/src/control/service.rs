//! The gRPC services. They validate messages, pass them to the core, and map refusals to gRPC
//! statuses.

mod access;
mod api_tokens;
mod backups;
mod disks;
mod events;
mod healing;
mod hosts;
mod library;
mod membership;
mod network;
mod notifiers;
mod partners;
mod recovery;
mod remote;
mod reservations;
mod security;
mod shutdown;
mod snapshots;
mod stats;

use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use node_control::control::core::{Reply, Request};
use node_control::control::resize::may_purge;
use node_metadata::Command;
use node_metadata::state::resize::ResizeCommand;
use proto_base::id::*;
use proto_cluster::check::BadMessage;
use proto_cluster::cluster::*;
use proto_cluster::level::{FeatureLevel, Software};
use proto_grpc::abridged::{ABRIDGE_HEADER, abridge_view};
use proto_grpc::pb::admin_server::Admin;
use proto_grpc::pb::control_server::Control;
use proto_grpc::pb::raft_server::Raft;
use proto_grpc::{convert, pb};
use proto_placement::growth::{IfFull, trash_in_way};
use proto_placement::observed::ObservedCluster;
use proto_tls::status::to_status;
use proto_tls::tls::{Denied, Tls, caller};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request as Rpc, Response, Status, Streaming};

#[doc(hidden)]
pub use self::notifiers::PeerOutage;
use super::driver::ControlHandle;
use crate::daemon::config::NodeConfig;
use crate::daemon::duplicates::InboundStreams;
use crate::raft::transport;

/// Most sessions in one renewal. A larger request is refused.
const MAX_RENEWALS: usize = node_metadata::state::MAX_VOLUMES;
/// A longer name in a status request is ignored, so that waiting requests stay small.
const MAX_ONLY_VOLUME_BYTES: usize = 255;
/// Views queued for one watcher. A slow watcher then skips to the newest view.
const WATCH_QUEUE: usize = 1;
/// After each view, a watch pauses for a millisecond per this many volumes. A burst of changes then
/// costs few large views.
const WATCH_VOLUMES_PER_MS: usize = 20;

type Answer<T> = Result<Response<T>, Status>;

/// A request to form the cluster with this definition, and the channel for its result.
pub type InitRequest = (ClusterDefinition, oneshot::Sender<Result<(), Refusal>>);

/// One member's gRPC services. They also answer before the cluster is formed.
#[derive(Clone)]
pub struct Services {
    config: Arc<NodeConfig>,
    /// Set once the member has its cluster.
    formed: Arc<OnceLock<(ClusterId, ControlHandle)>>,
    init: mpsc::Sender<InitRequest>,
    /// Notified when `recover-cluster` has staged a new log.
    pub(crate) reseeded: Arc<tokio::sync::Notify>,
    tls: Tls,
    sources: Arc<stats::Sources>,
    switchboard: remote::Switchboard,
    hosts: Arc<hosts::HostTable>,
    links: Arc<network::LinkReports>,
    notifiers: Arc<notifiers::NotifierTable>,
    pub(crate) raft_streams: InboundStreams,
}

impl Services {
    /// Creates the services of a member that may have no cluster yet. Cluster definitions are sent
    /// to `init`.
    pub fn new(config: Arc<NodeConfig>, init: mpsc::Sender<InitRequest>) -> Self {
        Self {
            config,
            formed: Default::default(),
            reseeded: Default::default(),
            init,
            tls: Default::default(),
            sources: Default::default(),
            switchboard: Default::default(),
            hosts: Arc::default(),
            links: Arc::default(),
            notifiers: Arc::default(),
            raft_streams: InboundStreams::default(),
        }
    }

    /// Gives the services the member's identity.
    #[must_use]
    pub fn with_tls(self, tls: Tls) -> Self {
        Self { tls, ..self }
    }

    /// The member's identity and TLS mode.
    pub fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Records that the member has joined its cluster.
    pub fn formed(&self, cluster: ClusterId, handle: ControlHandle) {
        let _ = self.formed.set((cluster, handle));
    }

    /// The leader's address, if the leader is known and is another member.
    pub fn other_leader(&self) -> Option<String> {
        let (_, handle) = self.formed.get()?;
        let leader = handle.shown().borrow().leader.clone();
        leader
            .filter(|(id, _)| *id != self.config.id)
            .map(|(_, addr)| addr)
    }

    /// Refuses a request that is addressed to another cluster.
    pub fn check_cluster(&self, request: Rpc<()>) -> Result<Rpc<()>, Status> {
        let Some(named) = request.metadata().get(pb::CLUSTER_HEADER) else {
            return Ok(request);
        };
        let named = named.to_str().ok().and_then(|id| id.parse().ok());
        let theirs: ClusterId = named.ok_or_else(|| {
            to_status(Malformed::ClusterHeader {
                header: pb::CLUSTER_HEADER,
            })
        })?;
        match self.formed.get() {
            Some((ours, _)) if *ours != theirs => Err(to_status(Refusal::OtherCluster {
                ours: *ours,
                theirs,
            })),
            _ => Ok(request),
        }
    }

    fn handle(&self) -> Result<&ControlHandle, Status> {
        Ok(&self.of_cluster()?.1)
    }

    fn of_cluster(&self) -> Result<&(ClusterId, ControlHandle), Status> {
        self.formed
            .get()
            .ok_or_else(|| to_status(NotReady::Unformed))
    }

    async fn ask(&self, request: Request) -> Result<Reply, Status> {
        events::ask_and_record(self.handle()?, request)
            .await
            .map_err(to_status)
    }

    /// The refusal is retryable while the trash gives up the room that the volume needs.
    async fn plan_resize(
        &self,
        status: &ClusterStatus,
        volume: VolumeId,
        size: u64,
        if_full: IfFull,
        provisioner: Option<&ApiToken>,
    ) -> Result<Command, Status> {
        let planned = node_control::control::resize::request(status, volume, size, if_full);
        let lacks_room = match &planned {
            Ok(command) => matches!(command, Command::Resize(ResizeCommand::Want { .. })),
            Err(refused) => matches!(refused.stored(), Refusal::NoSpace { .. }),
        };
        if lacks_room
            && let Some(volume) = status.view.volume(volume)
            && provisioner.is_none_or(|token| may_purge(&status.view, token, volume, size))
        {
            let entries = trash_in_way(&ObservedCluster::of(status), volume, size, if_full);
            self.ask(Request::FreeTrash(entries)).await?;
        }
        planned.map_err(to_status)
    }

    /// Validates the request id of a message, and commits the message's command.
    async fn done(&self, request: Option<pb::RequestId>, command: Command) -> Answer<pb::Done> {
        self.commit(request.try_into().map_err(bad)?, command).await
    }

    async fn commit(&self, request: RequestId, command: Command) -> Answer<pb::Done> {
        match self.ask(Request::Lead(request, command)).await? {
            Reply::Done(revision) => Ok(Response::new(pb::Done { revision })),
            other => Err(unexpected(&other)),
        }
    }

    async fn volume(&self, request: Request) -> Answer<pb::VolumeReply> {
        match self.ask(request).await? {
            Reply::Volume(volume, revision) => Ok(Response::new(pb::VolumeReply {
                volume: Some(volume.into()),
                revision,
            })),
            other => Err(unexpected(&other)),
        }
    }
}

/// The error for a request id that was used for two different requests.
fn unexpected(reply: &Reply) -> Status {
    tracing::warn!(?reply, "a request id was used twice");
    to_status(Malformed::ReusedRequestId)
}

fn bad(bad: BadMessage) -> Status {
    to_status(bad)
}

fn filled(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// Validates the name before it is proposed, because the state machine stores refusals that quote
/// it.
fn gateway_name(name: String) -> Result<Option<String>, Status> {
    if !name.is_empty() {
        convert::check_name("gateway", &name).map_err(bad)?;
    }
    Ok(filled(name))
}

/// RFC 3722 §6.2 does not allow '_' in a target's name. Existing volumes keep their names.
fn check_new_name(volume: &str) -> Result<(), Status> {
    if volume.contains('_') {
        return Err(to_status(BadValue::UnderscoreInName));
    }
    Ok(())
}

fn from_gateway(software: Option<pb::Software>, request: Request) -> Request {
    Request::FromGateway(convert::sender_software(software), Box::new(request))
}

fn unix_ms() -> u64 {
    super::driver::now().unix_ms
}

#[tonic::async_trait]
impl Raft for Services {
    async fn messages(&self, rpc: Rpc<Streaming<pb::RaftBatch>>) -> Answer<pb::RaftStreamEnd> {
        let (cluster, handle) = self.of_cluster()?;
        let sender = caller(&rpc);
        let mut batches = rpc.into_inner();
        let mut peer_stream = None;
        let stream = self.raft_streams.open();
        while let Some(batch) = batches.message().await? {
            if !sender.may_act_as_member(NodeId(batch.from)) {
                return Err(Denied::forbidden(
                    &sender,
                    format!("send raft messages as member {}", batch.from),
                )
                .into());
            }
            match transport::decode(*cluster, self.config.id, &batch) {
                Ok(_) if handle.shown().borrow().view.is_removed(NodeId(batch.from)) => {
                    return Err(transport::removed_status());
                }
                Ok(messages) => {
                    stream.delivered(NodeId(batch.from), &batch.control_addr);
                    // A stream comes from one process, so one report is enough.
                    if peer_stream.is_none() {
                        peer_stream = Some(handle.stream_from(batch.from));
                        handle
                            .peer_software(batch.from, convert::sender_software(batch.software))
                            .await;
                    }
                    if !handle
                        .messages(batch.from, batch.control_addr, messages)
                        .await
                    {
                        return Ok(Response::new(pb::RaftStreamEnd {}));
                    }
                }
                Err(why) => {
                    tracing::warn!(member = %self.config.name, from = batch.from, %why, "raft stream refused");
                    return Err(Status::failed_precondition(why));
                }
            }
        }
        Ok(Response::new(pb::RaftStreamEnd {}))
    }
}

impl Services {
    /// Answers the open of a gateway that supports `level`. A gateway that has to wait repeats its
    /// request (R9).
    async fn grant_session(
        &self,
        opened: OpenedSession,
        level: FeatureLevel,
    ) -> Answer<pb::OpenSessionReply> {
        if opened.is_too_early(FeatureLevel::SUPPORTED, level) {
            // The cluster's level must be at least as recent as the opening.
            let revision = opened.revision;
            let view = self.view_with(|view| view.revision >= revision).await?;
            if view.revision < revision || opened.is_too_early(view.feature_level, level) {
                return Err(to_status(NotReady::EarlierLease));
            }
        }
        Ok(Response::new(opened.into()))
    }
}

#[tonic::async_trait]
impl Control for Services {
    async fn register_gateway(&self, rpc: Rpc<pb::RegisterGatewayRequest>) -> Answer<pb::Done> {
        self.bind_gateway(
            &rpc,
            rpc.get_ref()
                .gateway
                .as_ref()
                .map_or("", |gateway| &gateway.name),
        )?;
        let message = rpc.into_inner();
        let request = RequestId::try_from(message.request).map_err(bad)?;
        let gateway = message
            .gateway
            .ok_or_else(|| to_status(Malformed::Missing { field: "gateway" }))?;
        self.commit(
            request,
            Command::RegisterGateway {
                gateway: gateway.try_into().map_err(bad)?,
            },
        )
        .await
    }

    async fn open_session(&self, rpc: Rpc<pb::OpenSessionRequest>) -> Answer<pb::OpenSessionReply> {
        self.bind_gateway(&rpc, &rpc.get_ref().gateway)?;
        let message = rpc.into_inner();
        let open = Request::Open {
            request: message.request.try_into().map_err(bad)?,
            volume: convert::volume_id("volume", &message.volume).map_err(bad)?,
            gateway: if is_library_client(&message.gateway) {
                library::client_name(message.gateway)?
            } else {
                gateway_name(message.gateway)?.unwrap_or_default()
            },
            take_over: message.take_over,
        };
        let software = convert::sender_software(message.software);
        let level = software.level;
        match self
            .ask(Request::FromGateway(software, Box::new(open)))
            .await?
        {
            Reply::Opened(opened) => self.grant_session(opened, level).await,
            other => Err(unexpected(&other)),
        }
    }

    async fn close_session(&self, rpc: Rpc<pb::CloseSessionRequest>) -> Answer<pb::Done> {
        self.bind_session(&rpc, &rpc.get_ref().volume, rpc.get_ref().epoch)?;
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let command = Command::CloseSession {
            volume,
            epoch: Epoch(message.epoch),
            clean: message.clean,
        };
        self.done(message.request, command).await
    }

    async fn renew_lease(&self, rpc: Rpc<pb::RenewLeaseRequest>) -> Answer<pb::RenewLeaseReply> {
        self.bind_gateway(&rpc, &rpc.get_ref().gateway)?;
        let message = rpc.into_inner();
        if message.sessions.len() > MAX_RENEWALS {
            return Err(to_status(Malformed::Renewals {
                count: message.sessions.len(),
                most: MAX_RENEWALS,
            }));
        }
        let sessions = message
            .sessions
            .into_iter()
            .map(SessionRenewal::try_from)
            .collect::<Result<_, _>>();
        let renew = Request::Renew {
            gateway: message.gateway,
            sessions: sessions.map_err(bad)?,
        };
        match self.ask(from_gateway(message.software, renew)).await? {
            Reply::Renewed(renewals) => Ok(Response::new(renewals.into())),
            other => Err(unexpected(&other)),
        }
    }

    async fn change_set(&self, rpc: Rpc<pb::ChangeSetRequest>) -> Answer<pb::ChangeSetReply> {
        self.bind_session(&rpc, &rpc.get_ref().volume, rpc.get_ref().epoch)?;
        let message = rpc.into_inner();
        let read = |ids: &[Vec<u8>]| {
            ids.iter()
                .map(|id| convert::replica_id("member", id))
                .collect::<Result<Vec<_>, _>>()
        };
        let command = Command::ChangeSet {
            volume: convert::volume_id("volume", &message.volume).map_err(bad)?,
            mirror: convert::mirror_id("mirror", &message.mirror).map_err(bad)?,
            epoch: Epoch(message.epoch),
            expected: SetVersion(message.expected),
            members: read(&message.members).map_err(bad)?,
            awaited: read(&message.awaited).map_err(bad)?,
        };
        match self
            .ask(Request::Lead(
                message.request.try_into().map_err(bad)?,
                command,
            ))
            .await?
        {
            Reply::Set(current, revision) => Ok(Response::new(pb::ChangeSetReply {
                current: Some(current.into()),
                revision,
            })),
            other => Err(unexpected(&other)),
        }
    }

    async fn finish_recovery(&self, rpc: Rpc<pb::FinishRecoveryRequest>) -> Answer<pb::Done> {
        self.bind_session(&rpc, &rpc.get_ref().volume, rpc.get_ref().epoch)?;
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let command = Command::FinishRecovery {
            volume,
            epoch: Epoch(message.epoch),
        };
        self.done(message.request, command).await
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<pb::ClusterView, Status>> + Send>>;

    async fn watch(&self, rpc: Rpc<pb::WatchRequest>) -> Answer<Self::WatchStream> {
        let may_abridge = rpc.metadata().contains_key(ABRIDGE_HEADER);
        let mut shown = self.handle()?.shown();
        let (sender, receiver) = mpsc::channel(WATCH_QUEUE);
        tokio::spawn(async move {
            let mut previous = Arc::<ClusterView>::default();
            loop {
                let view = shown.borrow_and_update().view.clone();
                // Before the first command there is nothing to show.
                if view.revision > 0
                    && sender
                        .send(Ok(abridge_view(&view, &previous)))
                        .await
                        .is_err()
                {
                    return;
                }
                if may_abridge {
                    previous = view.clone();
                }
                let pause_ms = (view.volumes.len() / WATCH_VOLUMES_PER_MS) as u64;
                if pause_ms > 0 {
                    tokio::time::sleep(std::time::Duration::from_millis(pause_ms)).await;
                }
                tokio::select! {
                    changed = shown.changed() => if changed.is_err() { return },
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

#[tonic::async_trait]
impl Admin for Services {
    async fn identify(&self, _: Rpc<pb::IdentifyRequest>) -> Answer<pb::IdentifyReply> {
        let mut reply = pb::IdentifyReply {
            node: self.config.id.0,
            name: self.config.name.clone(),
            ..Default::default()
        };
        reply.software = Some(Software::current().into());
        reply.set_role(self.config.role.into());
        if let Some((cluster, handle)) = self.formed.get() {
            let shown = handle.shown();
            let shown = shown.borrow();
            reply.cluster = cluster.to_bytes().to_vec();
            reply.revision = shown.view.revision;
            (reply.leader, reply.leader_addr) = shown
                .leader
                .clone()
                .map_or((0, String::new()), |(id, addr)| (id.0, addr));
        }
        Ok(Response::new(reply))
    }

    async fn init(&self, rpc: Rpc<pb::InitRequest>) -> Answer<pb::InitReply> {
        let missing = || {
            to_status(Malformed::Missing {
                field: "definition",
            })
        };
        let definition = rpc.into_inner().definition.ok_or_else(missing)?;
        let definition = ClusterDefinition::try_from(definition).map_err(bad)?;
        let down = |_| to_status(NotReady::ShuttingDown);
        if let Some((ours, _)) = self.formed.get() {
            return if *ours == definition.id {
                Ok(Response::new(pb::InitReply {}))
            } else {
                Err(to_status(Refusal::OtherCluster {
                    ours: *ours,
                    theirs: definition.id,
                }))
            };
        }
        let (sender, done) = oneshot::channel();
        self.init
            .send((definition, sender))
            .await
            .map_err(|error| error.0.1)
            .map_err(|_| to_status(NotReady::ShuttingDown))?;
        done.await.map_err(down)?.map_err(to_status)?;
        Ok(Response::new(pb::InitReply {}))
    }

    async fn status(&self, rpc: Rpc<pb::StatusRequest>) -> Answer<pb::ClusterStatus> {
        let pb::StatusRequest { stale, only_volume } = rpc.get_ref();
        let status = if *stale {
            self.stale_status().await?
        } else if !(1..=MAX_ONLY_VOLUME_BYTES).contains(&only_volume.len()) {
            self.current_status().await?
        } else {
            self.ask_status(Request::VolumeStatus(only_volume.clone()))
                .await?
        };
        let mut status = self.with_hosts(*status);
        if let Some(token) = proto_tls::tls::token_policy::token_in(rpc.extensions()) {
            api_tokens::confirmed(&token, &status.view)?;
            node_control::control::visibility::restrict_status(&mut status, &token);
        }
        Ok(Response::new(status.into()))
    }

    async fn create_volume(&self, rpc: Rpc<pb::CreateVolumeRequest>) -> Answer<pb::VolumeReply> {
        let message = rpc.into_inner();
        let request = RequestId::try_from(message.request).map_err(bad)?;
        check_new_name(&message.name)?;
        let spec = VolumeSpec {
            name: message.name,
            size: message.size,
            replicas: message.replicas,
            stripes: message.stripes,
            chunk_size: message.chunk_size,
            min_in_sync: message.min_in_sync,
            write_cache: message.write_cache,
            export: gateway_name(message.export)?,
            options: convert::optional(message.options).map_err(bad)?,
        };
        self.volume(Request::Create(request, spec)).await
    }

    async fn remove_gateway(&self, rpc: Rpc<pb::RemoveGatewayRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        // Validate the name first, because the state machine stores refusals that quote it.
        convert::check_name("gateway", &message.name).map_err(bad)?;
        self.done(
            message.request,
            Command::RemoveGateway { name: message.name },
        )
        .await
    }

    async fn finish_upgrade(&self, rpc: Rpc<pb::FinishUpgradeRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let level = FeatureLevel::from_wire(message.level);
        if level == FeatureLevel::BASE {
            return Err(to_status(BadValue::FeatureLevel));
        }
        self.done(message.request, Command::RaiseFeatureLevel { level })
            .await
    }

    async fn set_iqn_prefix(&self, rpc: Rpc<pb::SetIqnPrefixRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let prefix = message
            .prefix
            .parse()
            .map_err(|why: String| to_status(BadMessage::new("prefix", why)))?;
        self.done(message.request, Command::SetIqnPrefix { prefix })
            .await
    }

    async fn delete_volume(&self, rpc: Rpc<pb::DeleteVolumeRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        self.done(message.request, Command::DeleteVolume { volume })
            .await
    }

    async fn export_volume(&self, rpc: Rpc<pb::ExportVolumeRequest>) -> Answer<pb::VolumeReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let command = Command::ExportVolume {
            volume,
            gateway: gateway_name(message.gateway)?,
        };
        self.volume(Request::Lead(
            message.request.try_into().map_err(bad)?,
            command,
        ))
        .await
    }

    async fn set_volume(&self, rpc: Rpc<pb::SetVolumeRequest>) -> Answer<pb::VolumeReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let resync_limit = Some(message.resync_limit).filter(|limit| *limit > 0);
        let command = Command::SetVolume {
            volume,
            resync_limit,
        };
        self.volume(Request::Lead(
            message.request.try_into().map_err(bad)?,
            command,
        ))
        .await
    }

    async fn resize_volume(&self, rpc: Rpc<pb::ResizeVolumeRequest>) -> Answer<pb::VolumeReply> {
        let token = api_tokens::provisioner(&rpc);
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let if_full = if message.may_move {
            IfFull::Move
        } else {
            IfFull::Refuse
        };
        let command = match self.ask(Request::Status).await? {
            Reply::Status(status) => {
                self.plan_resize(&status, volume, message.size, if_full, token.as_deref())
                    .await?
            }
            other => return Err(unexpected(&other)),
        };
        self.volume(Request::Lead(
            message.request.try_into().map_err(bad)?,
            command,
        ))
        .await
    }

    async fn change_options(&self, rpc: Rpc<pb::ChangeOptionsRequest>) -> Answer<pb::VolumeReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let change = Box::new(convert::optional(message.change).map_err(bad)?);
        let command = Command::ChangeOptions { volume, change };
        self.volume(Request::Lead(
            message.request.try_into().map_err(bad)?,
            command,
        ))
        .await
    }

    async fn rename_volume(&self, rpc: Rpc<pb::RenameVolumeRequest>) -> Answer<pb::VolumeReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        convert::check_name("volume name", &message.name).map_err(bad)?;
        check_new_name(&message.name)?;
        let command = Command::RenameVolume {
            volume,
            name: message.name,
        };
        self.volume(Request::Lead(
            message.request.try_into().map_err(bad)?,
            command,
        ))
        .await
    }

    async fn recover_volume(&self, rpc: Rpc<pb::RecoverVolumeRequest>) -> Answer<pb::VolumeReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let command = Command::RecoverVolume {
            volume,
            unix_ms: unix_ms(),
        };
        self.volume(Request::Lead(
            message.request.try_into().map_err(bad)?,
            command,
        ))
        .await
    }
}

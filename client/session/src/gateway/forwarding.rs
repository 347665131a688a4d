//! Carries a link between two gateways in a gRPC stream. The control listener provides TLS and the
//! peer's identity.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client_block::clock::now_ms;
use client_control::control::ViewReceiver;
use client_iscsi::forward::{MAX_DATA, Reply, Request};
use client_iscsi::iscsi::server::Registry;
use futures::future::BoxFuture;
use proto_base::id::VolumeId;
use proto_cluster::cluster::GatewayInfo;
use proto_grpc::pb::forwarding_client::ForwardingClient;
use proto_grpc::pb::forwarding_server::{Forwarding, ForwardingServer};
use proto_grpc::pb::{self, link_request};
use proto_tls::tls::{Denied, Dial, Expect, Tls, caller, describe};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Response, Status, Streaming};

use super::link_listener::{Ends, LinkListeners};

/// The longest message: a command's data, and room for the rest.
const MAX_MESSAGE: usize = MAX_DATA as usize + (1 << 20);
/// How long the owner lets a link wait for the volume to open.
const OPENING_TIMEOUT: Duration = Duration::from_secs(1);
/// Deadline for establishing a link.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const DIAL: Dial = Dial::new(Duration::from_secs(1), Duration::from_secs(20));
/// How long a gateway that is no longer the partner may finish the commands that have started.
const DISMISSAL_TIMEOUT: Duration = Duration::from_secs(6);

/// The code with which an owner refuses a link while its session is open, as it does after its
/// lease has long expired.
const SESSION_OPEN: Code = Code::Aborted;

/// Why there is no link to the owner.
pub struct DialError {
    pub reason: String,
    /// The owner is alive and still has its session, with the replay buffer.
    pub is_session_open: bool,
}

impl From<String> for DialError {
    fn from(reason: String) -> Self {
        Self {
            reason,
            is_session_open: false,
        }
    }
}

/// The owner's end of the links.
pub struct Service {
    /// This gateway's name.
    pub gateway: String,
    pub tls: Tls,
    pub registry: Registry,
    pub listeners: watch::Sender<LinkListeners>,
    /// Whether this gateway has a session of the volume.
    pub is_open: Box<dyn Fn(VolumeId) -> bool + Send + Sync>,
}

impl Service {
    pub(super) fn server(self) -> ForwardingServer<Self> {
        ForwardingServer::new(self).max_decoding_message_size(MAX_MESSAGE)
    }
}

/// Waits until `gateway` serves the volume, and returns its portal group tag.
async fn until_serving(views: &mut ViewReceiver, volume: VolumeId, gateway: &str) -> u16 {
    loop {
        if let Some(tag) = current_tag(views, volume, gateway) {
            return tag;
        }
        views.changed().await;
    }
}

async fn until_not_serving(views: &mut ViewReceiver, volume: VolumeId, gateway: &str) {
    while current_tag(views, volume, gateway).is_some() {
        views.changed().await;
    }
}

/// The gateway's portal group tag in the newest view, which is marked as seen.
fn current_tag(views: &mut ViewReceiver, volume: VolumeId, gateway: &str) -> Option<u16> {
    views.borrow_and_update().volume(volume)?.tag_of(gateway)
}

#[tonic::async_trait]
impl Forwarding for Service {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<pb::LinkReply, Status>> + Send>>;

    async fn link(
        &self,
        rpc: tonic::Request<Streaming<pb::LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let tls = self.tls.clone();
        let peer = caller(&rpc);
        let mut incoming = rpc.into_inner();
        let first = timeout(DIAL_TIMEOUT, incoming.message())
            .await
            .ok()
            .transpose()?
            .flatten();
        let Some(link_request::Kind::Hello(pb::LinkHello { volume, gateway })) =
            first.and_then(|it| it.kind)
        else {
            return Err(Status::invalid_argument(
                "a link must begin with its handshake",
            ));
        };
        if !peer.may_act_as_gateway(&gateway) {
            return Err(Denied::forbidden(
                &peer,
                "forward commands in the name of another gateway",
            )
            .into());
        }
        let volume = proto_grpc::convert::volume_id("volume", &volume)
            .map_err(|bad| Status::invalid_argument(bad.to_string()))?;
        let mut listeners = self.listeners.subscribe();
        let opened = async {
            listeners
                .wait_for(|all| all.contains_key(&volume))
                .await
                .ok()?
                .get(&volume)
                .cloned()
        };
        let Ok(Some(listener)) = timeout(OPENING_TIMEOUT, opened).await else {
            if (self.is_open)(volume) {
                return Err(Status::new(
                    SESSION_OPEN,
                    "it has the volume open, but does not offer it to initiators now",
                ));
            }
            return Err(Status::unavailable("it does not serve the volume"));
        };
        let mut views = listener.views.clone();
        let Ok(tag) = timeout(OPENING_TIMEOUT, until_serving(&mut views, volume, &gateway)).await
        else {
            return Err(Status::failed_precondition("it has another partner"));
        };
        if gateway == self.gateway {
            return Err(Status::failed_precondition("it has the caller's own name"));
        }
        let (requests, replies) = listener.link(tag, Some(self.registry.clone()));
        tokio::spawn(async move {
            let pump = async {
                while let Ok(Some(message)) = incoming.message().await {
                    listener.partner_heard_ms.store(now_ms(), Ordering::Relaxed);
                    match Request::try_from(message) {
                        Ok(request) => _ = requests.send(request),
                        Err(why) => {
                            return tracing::warn!(%volume, gateway, why, "invalid message; closing the link");
                        }
                    }
                }
            };
            let replaced = async {
                until_not_serving(&mut views, volume, &gateway).await;
                sleep(DISMISSAL_TIMEOUT).await;
            };
            tokio::select! {
                () = pump => {}
                () = replaced => {}
                () = requests.closed() => {}
                _ = tls.dismissed(&peer) => {}
            }
        });
        Ok(Response::new(Box::pin(
            UnboundedReceiverStream::new(replies).map(|reply| Ok(reply.into())),
        )))
    }
}

/// Opens a link to the volume's owner. It lasts until the caller drops the receiver. `gateway` is
/// the caller's name.
pub fn dial<'a>(
    tls: &'a Tls,
    gateway: &'a str,
    owner: &'a GatewayInfo,
    volume: VolumeId,
) -> BoxFuture<'a, Result<Ends, DialError>> {
    Box::pin(open_link(tls, gateway, owner, volume))
}

async fn open_link(
    tls: &Tls,
    gateway: &str,
    owner: &GatewayInfo,
    volume: VolumeId,
) -> Result<Ends, DialError> {
    let (requests, outgoing) = mpsc::unbounded_channel::<Request>();
    let hello = pb::LinkHello {
        volume: volume.into(),
        gateway: gateway.to_owned(),
    };
    let hello = pb::LinkRequest {
        nexus: 0,
        kind: Some(link_request::Kind::Hello(hello)),
    };
    let outgoing = tokio_stream::once(hello)
        .chain(UnboundedReceiverStream::new(outgoing).map(pb::LinkRequest::from));
    let dialled = async {
        let expected = Expect::Gateway(Some(owner.name.clone()));
        let channel = tls
            .connect_channel(&owner.control_addr, expected, &DIAL)
            .await;
        let client = ForwardingClient::new(channel.map_err(|error| describe(&error))?);
        let linked = client
            .max_decoding_message_size(MAX_MESSAGE)
            .link(outgoing)
            .await;
        let refused = |status: Status| DialError {
            reason: describe(&status),
            is_session_open: status.code() == SESSION_OPEN,
        };
        linked.map(Response::into_inner).map_err(refused)
    };
    let mut incoming = timeout(DIAL_TIMEOUT, dialled)
        .await
        .map_err(|_| "no answer in time".to_owned())??;
    let (replies, receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let pump = async {
            while let Ok(Some(message)) = incoming.message().await {
                match Reply::try_from(message) {
                    Ok(reply) => _ = replies.send(reply),
                    Err(why) => {
                        return tracing::warn!(%volume, why, "invalid message; closing the link");
                    }
                }
            }
        };
        tokio::select! {
            () = pump => {}
            () = replies.closed() => {}
        }
    });
    Ok((requests, receiver))
}

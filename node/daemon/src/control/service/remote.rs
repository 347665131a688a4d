//! The `Remote` gRPC service: joins admins' calls to the remote gateways that listen at this
//! member.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use node_metadata::state::remote::RemoteCommand;
use proto_grpc::pb::remote_server::Remote;
use proto_tls::tls::tunnel::{CALL_HEADER, GATEWAY_HEADER};

use super::*;

/// Unanswered calls per gateway. Further ones are refused.
const MAX_RINGING: usize = 32;
/// How long a gateway may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

type Segments = Streaming<pb::Segment>;

/// A gateway that listens here.
struct Listener {
    calls: mpsc::Sender<Result<pb::IncomingCall, Status>>,
    /// By call id: what the caller sends, and where to put what the gateway sends.
    ringing: BTreeMap<String, (Segments, oneshot::Sender<Segments>)>,
}

/// The listening gateways, by name. Each has an identity, so the metadata bounds their number.
#[derive(Clone, Default)]
pub(super) struct Switchboard(Arc<Mutex<BTreeMap<String, Listener>>>);

impl Switchboard {
    fn listeners(&self) -> MutexGuard<'_, BTreeMap<String, Listener>> {
        let mut listeners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        listeners.retain(|_, listener| {
            listener
                .ringing
                .retain(|_, (_, caller)| !caller.is_closed());
            !listener.calls.is_closed()
        });
        listeners
    }

    fn ring(
        &self,
        gateway: &str,
        from_caller: Segments,
    ) -> Result<oneshot::Receiver<Segments>, Status> {
        let mut listeners = self.listeners();
        let listener = listeners.get_mut(gateway).ok_or_else(|| away(gateway))?;
        let id = uuid::Uuid::new_v4().to_string();
        if listener.ringing.len() >= MAX_RINGING
            || listener
                .calls
                .try_send(Ok(pb::IncomingCall { id: id.clone() }))
                .is_err()
        {
            return Err(away(gateway));
        }
        let (caller, answered) = oneshot::channel();
        listener.ringing.insert(id, (from_caller, caller));
        Ok(answered)
    }
}

fn away(gateway: &str) -> Status {
    Status::unavailable(format!(
        "remote gateway {gateway} does not answer; its host may be asleep or offline"
    ))
}

fn header<T>(rpc: &Rpc<T>, name: &'static str) -> Result<String, Status> {
    let value = rpc
        .metadata()
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    convert::check_name(name, value).map_err(bad)?;
    Ok(value.to_owned())
}

#[tonic::async_trait]
impl Remote for Services {
    type ListenStream = ReceiverStream<Result<pb::IncomingCall, Status>>;
    type CallStream = Segments;
    type AnswerStream = Segments;

    async fn listen(&self, rpc: Rpc<pb::ListenRequest>) -> Answer<Self::ListenStream> {
        self.bind_gateway(&rpc, &rpc.get_ref().gateway)?;
        let gateway = rpc.into_inner().gateway;
        convert::check_name("gateway", &gateway).map_err(bad)?;
        let (calls, receiver) = mpsc::channel(MAX_RINGING);
        self.switchboard.listeners().insert(
            gateway,
            Listener {
                calls,
                ringing: BTreeMap::new(),
            },
        );
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn call(&self, rpc: Rpc<Segments>) -> Answer<Segments> {
        let gateway = header(&rpc, GATEWAY_HEADER)?;
        let answered = self.switchboard.ring(&gateway, rpc.into_inner())?;
        let from_gateway = tokio::time::timeout(ANSWER_TIMEOUT, answered)
            .await
            .ok()
            .and_then(Result::ok);
        from_gateway
            .map(Response::new)
            .ok_or_else(|| away(&gateway))
    }

    async fn answer(&self, rpc: Rpc<Segments>) -> Answer<Segments> {
        let gateway = header(&rpc, GATEWAY_HEADER)?;
        let id = header(&rpc, CALL_HEADER)?;
        self.bind_gateway(&rpc, &gateway)?;
        let call = self
            .switchboard
            .listeners()
            .get_mut(&gateway)
            .and_then(|listener| listener.ringing.remove(&id));
        let joined = call.and_then(|(from_caller, caller)| {
            caller.send(rpc.into_inner()).ok().map(|()| from_caller)
        });
        joined
            .map(Response::new)
            .ok_or_else(|| Status::not_found("the caller has gone"))
    }

    async fn set_remote_export(&self, rpc: Rpc<pb::SetRemoteExportRequest>) -> Answer<pb::Done> {
        self.bind_gateway(&rpc, &rpc.get_ref().gateway)?;
        let pb::SetRemoteExportRequest {
            request,
            volume,
            gateway,
            exported,
        } = rpc.into_inner();
        convert::check_name("gateway", &gateway).map_err(bad)?;
        let volume = convert::volume_id("volume", &volume).map_err(bad)?;
        let command = Command::Remote(RemoteCommand::SetExport {
            volume,
            gateway,
            exported,
        });
        self.done(request, command).await
    }
}

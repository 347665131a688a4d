//! Shares the gateway's [`KnownHosts`] with the other gateways. Each change is sent at once,
//! because the gateway may be down by the time that its hosts return. Remote gateways take no part:
//! they serve only their own host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client_export::known_hosts::{KnownHosts, MAX_RECORDS, Record};
use proto_cluster::cluster::GatewayInfo;
use proto_grpc::pb::host_records_client::HostRecordsClient;
use proto_grpc::pb::host_records_server::{HostRecords, HostRecordsServer};
use proto_grpc::pb::{ShareReply, ShareRequest};
use proto_tls::tls::{Denied, Dial, Expect, caller, describe};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status};

use super::Shared;
use super::known_hosts::MAX_RECORD_BYTES;

const MAX_MESSAGE_BYTES: usize = MAX_RECORD_BYTES * MAX_RECORDS;
const DIAL: Dial = Dial::new(Duration::from_secs(1), Duration::from_secs(20));
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest interval between two calls to a gateway, so that a burst of logins shares one.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// Each record that was sent lengthens that interval, which bounds the traffic of a gateway with
/// many sessions.
const INTERVAL_PER_RECORD: Duration = Duration::from_millis(1);
/// Delay after a failed call. A gateway that starts does not wait for it, because it asks for the
/// records itself.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Interval at which a starting gateway checks for its first view.
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Both ends of the `HostRecords` service.
pub(super) struct Exchange {
    shared: Arc<Shared>,
    /// The gateways whose records this process has received.
    heard: Mutex<BTreeSet<String>>,
}

impl Exchange {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            heard: Mutex::default(),
        }
    }

    pub(super) fn server(self: &Arc<Self>) -> HostRecordsServer<Self> {
        HostRecordsServer::from_arc(self.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn hosts(&self) -> &KnownHosts {
        self.shared.table.known_hosts()
    }

    fn heard(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_peer(&self, gateway: &GatewayInfo) -> bool {
        !self.shared.config.remote
            && !gateway.is_remote()
            && gateway.name != self.shared.config.name
    }

    fn set_outdated(&self, gateway: &str, is_outdated: bool) {
        if self.hosts().set_outdated(gateway, is_outdated) {
            self.shared.changed.notify_one();
        }
    }

    /// Keeps a task for each other gateway. Never returns.
    pub(super) async fn run(self: &Arc<Self>) {
        let mut views = loop {
            match self.shared.views.get() {
                Some(views) => break views.clone(),
                None => sleep(VIEW_POLL_INTERVAL).await,
            }
        };
        let mut tasks = JoinSet::new();
        let mut peers: BTreeMap<String, (GatewayInfo, AbortHandle)> = BTreeMap::new();
        loop {
            let view = views.borrow_and_update();
            for (name, (_, task)) in
                peers.extract_if(.., |name, (known, _)| view.gateway(name) != Some(known))
            {
                task.abort();
                self.set_outdated(&name, false);
            }
            while tasks.try_join_next().is_some() {}
            for peer in view.gateways.iter().filter(|gateway| self.is_peer(gateway)) {
                let start = || {
                    (
                        peer.clone(),
                        tasks.spawn(self.clone().keep_informed(peer.clone())),
                    )
                };
                peers.entry(peer.name.clone()).or_insert_with(start);
            }
            views.changed().await;
        }
    }

    async fn keep_informed(self: Arc<Self>, peer: GatewayInfo) {
        let mut changes = self.hosts().subscribe();
        let mut sent = None;
        loop {
            changes.mark_unchanged();
            let records = self.hosts().to_share();
            if sent.as_ref() == Some(&records) {
                // `self` keeps the sender alive.
                let _ = changes.changed().await;
                sleep(CALL_INTERVAL).await;
                continue;
            }
            let called = timeout(CALL_TIMEOUT, self.call(&peer, &records)).await;
            match called.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time"))) {
                Ok(()) => {
                    self.set_outdated(&peer.name, false);
                    sleep(INTERVAL_PER_RECORD * records.len() as u32).await;
                    sent = Some(records);
                }
                Err(status) => {
                    // An older gateway lacks the service, and with TLS admits only admins to a
                    // method that it does not know.
                    if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) {
                        self.set_outdated(&peer.name, true);
                    }
                    tracing::debug!(
                        gateway = peer.name,
                        error = describe(&status),
                        "cannot share the known hosts"
                    );
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn call(&self, peer: &GatewayInfo, records: &[Record]) -> Result<(), Status> {
        let expected = Expect::Gateway(Some(peer.name.clone()));
        let channel = self
            .shared
            .control
            .tls()
            .connect_channel(&peer.control_addr, expected, &DIAL)
            .await;
        let channel = channel.map_err(|error| Status::unavailable(describe(&error)))?;
        let wants_records = !self.heard().contains(&peer.name);
        let request = ShareRequest {
            gateway: self.shared.config.name.clone(),
            records: encode(records),
            wants_records,
        };
        let mut client =
            HostRecordsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let reply = client.share(request).await?.into_inner();
        // Records that the gateway has sent meanwhile may be newer than its reply.
        let mut heard = self.heard();
        if !heard.contains(&peer.name) {
            self.hosts().learn(&peer.name, decode(&reply.records)?);
            heard.insert(peer.name.clone());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl HostRecords for Exchange {
    async fn share(&self, request: Request<ShareRequest>) -> Result<Response<ShareReply>, Status> {
        let peer = caller(&request);
        let ShareRequest {
            gateway,
            records,
            wants_records,
        } = request.into_inner();
        if !peer.may_act_as_gateway(&gateway) {
            return Err(
                Denied::forbidden(&peer, "share hosts in the name of another gateway").into(),
            );
        }
        let view = self.shared.views.get().map(|views| views.borrow());
        if !view.is_some_and(|view| {
            view.gateway(&gateway)
                .is_some_and(|known| self.is_peer(known))
        }) {
            return Err(Status::failed_precondition(
                "it does not share its hosts with the caller",
            ));
        }
        let records = decode(&records)?;
        let mut heard = self.heard();
        self.hosts().learn(&gateway, records);
        self.set_outdated(&gateway, false);
        heard.insert(gateway);
        let records = if wants_records {
            encode(&self.hosts().to_share())
        } else {
            Vec::new()
        };
        Ok(Response::new(ShareReply { records }))
    }
}

fn encode(records: &[Record]) -> Vec<u8> {
    serde_json::to_vec(records).expect("plain values")
}

fn decode(json: &[u8]) -> Result<Vec<Record>, Status> {
    serde_json::from_slice(json)
        .map_err(|error| Status::invalid_argument(format!("invalid host records: {error}")))
}

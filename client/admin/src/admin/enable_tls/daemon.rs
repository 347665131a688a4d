//! The calls that move one member or gateway over.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use proto_cluster::cluster::{ClusterStatus, Principal, Role, TlsMode};
use proto_grpc::pb;
use proto_grpc::pb::credentials_client::CredentialsClient;
use proto_grpc::pb::enrolment_client::EnrolmentClient;
use proto_tls::tls::{Dial, Expect, Tls, denial, describe, unix_ms};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{CALL_TIMEOUT, CONTINUE, POLL_INTERVAL};
use crate::admin::{ErrorKind, Result};

const DIAL: Dial = Dial::new(Duration::from_secs(3), Duration::from_secs(5));

type Call<T> = BoxFuture<'static, std::result::Result<Response<T>, Status>>;

/// A member or a gateway, with its last reported state.
pub(super) struct Daemon {
    pub name: String,
    addr: String,
    pub principal: Principal,
    pub state: pb::EnrolmentState,
    /// This host's clock when `state` arrived.
    heard_unix_ms: u64,
}

impl Daemon {
    pub fn mode(&self) -> TlsMode {
        self.state.mode.try_into().unwrap_or_default()
    }

    pub fn is_node(&self) -> bool {
        matches!(self.principal, Principal::Node(_))
    }

    /// The daemon's present clock.
    pub fn unix_ms(&self) -> u64 {
        self.state
            .unix_ms
            .saturating_add(unix_ms().saturating_sub(self.heard_unix_ms))
    }

    /// Makes a call on a new connection, and repeats it while the daemon is unavailable.
    async fn call<T>(&self, tls: &Tls, call: &(dyn Fn(Channel) -> Call<T> + Sync)) -> Result<T> {
        let failure = |kind: ErrorKind, why: String| {
            kind.error(format!("{} at {}: {why}", self.name, self.addr))
                .next(CONTINUE)
        };
        let unavailable = |why: String| failure(ErrorKind::Unavailable, why);
        let expected = match &self.principal {
            Principal::Gateway(name) => Expect::Gateway(Some(name.clone())),
            member => Expect::Member(member.member_id()),
        };
        let until = Instant::now() + CALL_TIMEOUT;
        loop {
            let channel = tls
                .channel(&self.addr, expected.clone(), &DIAL)
                .map_err(|error| unavailable(describe(&error)))?;
            match tokio::time::timeout_at(until + POLL_INTERVAL * 10, call(channel)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) if status.code() == Code::Unimplemented => {
                    return Err(failure(
                        ErrorKind::NeedsUpgrade,
                        "its version of md99 has no TLS, so it must be upgraded".into(),
                    ));
                }
                Ok(Err(status)) if status.code() == Code::Unavailable && Instant::now() < until => {
                }
                Ok(Err(status)) if denial(&status).is_some() => {
                    return Err(failure(ErrorKind::Denied, describe(&status)));
                }
                Ok(Err(status)) => return Err(unavailable(describe(&status))),
                Err(_) => return Err(unavailable("no answer in time".into())),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn update(
        &mut self,
        tls: &Tls,
        call: &(dyn Fn(Channel) -> Call<pb::EnrolmentState> + Sync),
    ) -> Result {
        self.state = self.call(tls, call).await?;
        self.heard_unix_ms = unix_ms();
        if self.state.principal != self.principal.path() {
            return Err(ErrorKind::Failed
                .error(format!(
                    "another daemon answers at {}, not {}",
                    self.addr, self.name
                ))
                .next(CONTINUE));
        }
        Ok(())
    }

    pub async fn refresh(&mut self, tls: &Tls) -> Result {
        let prepare = |channel: Channel| -> Call<pb::EnrolmentState> {
            Box::pin(async move {
                EnrolmentClient::new(channel)
                    .prepare(pb::PrepareRequest {})
                    .await
            })
        };
        self.update(tls, &prepare).await
    }

    pub async fn install(&mut self, tls: &Tls, issued: pb::Certificates) -> Result {
        let install = |channel: Channel| -> Call<pb::EnrolmentState> {
            let issued = issued.clone();
            Box::pin(async move { EnrolmentClient::new(channel).install(issued).await })
        };
        self.update(tls, &install).await
    }

    pub async fn raise(&mut self, tls: &Tls, mode: TlsMode) -> Result {
        let raise = |channel: Channel| -> Call<pb::EnrolmentState> {
            let request = pb::RaiseModeRequest { mode: mode.into() };
            Box::pin(async move { EnrolmentClient::new(channel).raise_mode(request).await })
        };
        self.update(tls, &raise).await
    }

    /// Asks this storage node to sign a key.
    pub async fn certify(
        &self,
        tls: &Tls,
        principal: &Principal,
        key: &[u8],
        unix_ms: u64,
    ) -> Result<pb::Certificates> {
        let request = pb::CertifyRequest {
            principal: principal.path(),
            public_key: key.to_vec(),
            unix_ms,
        };
        let certify = |channel: Channel| -> Call<pb::Certificates> {
            let request = request.clone();
            Box::pin(async move { CredentialsClient::new(channel).certify(request).await })
        };
        self.call(tls, &certify).await
    }
}

/// Storage nodes, then witnesses, then gateways.
pub(super) fn daemons(status: &ClusterStatus) -> Vec<Daemon> {
    let daemon = |name: &String, addr: &String, principal| Daemon {
        name: name.clone(),
        addr: addr.clone(),
        principal,
        state: pb::EnrolmentState::default(),
        heard_unix_ms: 0,
    };
    let mut members: Vec<_> = status.view.members.iter().collect();
    members.sort_by_key(|member| (member.role != Role::Node, member.id));
    let members = members
        .into_iter()
        .map(|member| daemon(&member.name, &member.control_addr, member.into()));
    let gateways = status.view.gateways.iter();
    members
        .chain(
            gateways.map(|g| daemon(&g.name, &g.control_addr, Principal::Gateway(g.name.clone()))),
        )
        .collect()
}

/// Whether a daemon that answers still accepts plaintext, as after a run that was interrupted on
/// another host.
pub(super) async fn is_unfinished(tls: &Tls, daemons: &mut [Daemon]) -> bool {
    let mut asked = Vec::new();
    for daemon in daemons {
        asked.push(async move {
            let answer = tokio::time::timeout(DIAL.connect, daemon.refresh(tls)).await;
            matches!(answer, Ok(Ok(()))) && daemon.mode() < TlsMode::Required
        });
    }
    join_all(asked).await.contains(&true)
}

/// Each storage node fetches the CA's key from another one over TLS.
pub(super) async fn wait_for_ca_key(tls: &Tls, daemon: &mut Daemon) -> Result {
    let until = Instant::now() + CALL_TIMEOUT;
    while daemon.is_node() && !daemon.state.has_ca_key {
        if Instant::now() >= until {
            return Err(ErrorKind::Failed
                .error(format!(
                    "{} cannot fetch the CA's key; its log says why",
                    daemon.name
                ))
                .next(CONTINUE));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        daemon.refresh(tls).await?;
    }
    Ok(())
}

//! Asks the daemons to probe each other. It needs no quorum, and uses only the metadata's addresses.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use proto_cluster::cluster::{ClusterStatus, ClusterView, Principal, Reason};
use proto_cluster::json::from_document;
use proto_cluster::network::{Endpoint, Measurement, Port};
use proto_grpc::pb::probes_client::ProbesClient;
use proto_grpc::pb::{ProbeReply, ProbeRequest};
use proto_tls::tls::{Dial, Expect, Tls, describe, unix_ms};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::bandwidth::laggards;
use super::result::{Answer, NetworkCheck, broken_links, summarise};
use super::{Hosts, diagnose};
use crate::gateway;
use crate::status::member_state;

const DIAL: Dial = Dial::new(Duration::from_secs(3), Duration::from_secs(10));
const CLOCK_TIMEOUT: Duration = Duration::from_secs(8);
/// It suffices for the largest cluster, even if every probe times out.
const PROBE_TIMEOUT: Duration = Duration::from_secs(90);
/// The reading with the shortest round trip counts.
const CLOCK_READINGS: usize = 3;
/// A busy host slows a measurement too, so a slow link gets this many more. The best one counts.
const REPEATS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    Quick,
    /// Also saturates each link for a second, one after the other.
    Bandwidth,
}

/// Tests every link. `tls` is the identity with which the daemons are asked.
pub fn check<'a>(
    status: &'a ClusterStatus,
    tls: &'a Tls,
    depth: Depth,
) -> BoxFuture<'a, NetworkCheck> {
    Box::pin(async move {
        let view = &status.view;
        let hosts = Hosts::of(view);
        let daemons = || hosts.list.iter().flat_map(|host| &host.daemons);
        let all: Vec<String> = daemons().map(|it| it.daemon.path()).collect();
        let asked: Vec<_> = daemons().map(|from| ask(view, tls, from, &all)).collect();
        let mut answers = join_all(asked).await;
        if depth == Depth::Bandwidth {
            add_bandwidths(view, tls, &hosts, &mut answers, |_, _| true).await;
            for _ in 0..REPEATS {
                let mut slow = laggards(&answers);
                slow.retain(|it| it.is_fault());
                let is_slow = |from: &_, to: &_| slow.iter().any(|it| it.is_between(from, to));
                add_bandwidths(view, tls, &hosts, &mut answers, is_slow).await;
            }
        }
        summarise(status, &hosts, &answers)
    })
}

/// The faults between this host and the running daemons. This process probes them, as `own` will.
/// They probe the daemons in `listening`.
pub async fn check_new_host(
    status: &ClusterStatus,
    tls: &Tls,
    own: &Principal,
    listening: &[Principal],
) -> Vec<Reason> {
    let view = &status.view;
    let mut peers = Endpoint::probed_by(view, own);
    peers.retain(|peer| match &peer.daemon {
        Principal::Node(id) | Principal::Witness(id) => member_state(status, *id).0 == "up",
        Principal::Gateway(name) | Principal::Admin(name) => gateway::is_up(status, name),
    });
    let here: Vec<String> = listening.iter().map(Principal::path).collect();
    let askable = peers
        .iter()
        .filter(|peer| peer.port == Port::Control && !here.is_empty());
    let asked: Vec<_> = askable.map(|from| ask(view, tls, from, &here)).collect();
    let (outbound, inbound) = tokio::join!(
        proto_probe::path::measure_all(peers.clone()),
        join_all(asked)
    );
    let mut broken = broken_links(own, &outbound);
    for answer in &inbound {
        broken.extend(broken_links(&answer.from, &answer.measurements));
    }
    let hosts = Hosts::of(view);
    diagnose(&hosts, &broken)
        .into_iter()
        .map(|cause| cause.reason)
        .collect()
}

struct Daemon<'a> {
    view: &'a ClusterView,
    control: &'a Endpoint,
    client: ProbesClient<Channel>,
}

impl<'a> Daemon<'a> {
    fn new(view: &'a ClusterView, tls: &Tls, control: &'a Endpoint) -> Result<Self, String> {
        let expected = match &control.daemon {
            Principal::Gateway(name) => Expect::Gateway(Some(name.clone())),
            member => Expect::Member(member.member_id()),
        };
        let channel = tls.channel(&control.addr, expected, &DIAL);
        let client = ProbesClient::new(channel.map_err(|error| error.to_string())?);
        Ok(Self {
            view,
            control,
            client,
        })
    }

    async fn call(
        &mut self,
        to: &[String],
        depth: Depth,
        limit: Duration,
    ) -> Result<ProbeReply, String> {
        let request = ProbeRequest {
            from: self.control.daemon.path(),
            to: to.to_vec(),
            bandwidth: depth == Depth::Bandwidth,
        };
        let request = proto_probe::addressed(self.view.id, request);
        match timeout(limit, self.client.probe(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                Err("its release has no probes".into())
            }
            Ok(Err(status)) => Err(proto_base::text::printable(&describe(&status))),
            Err(_) => Err("it did not answer in time".into()),
        }
    }

    async fn clock_ahead_ms(&mut self) -> Result<i64, String> {
        let mut shortest = Duration::MAX;
        let mut ahead_ms = 0;
        for _ in 0..CLOCK_READINGS {
            let began = Instant::now();
            let theirs = self.call(&[], Depth::Quick, CLOCK_TIMEOUT).await?.unix_ms;
            let took = began.elapsed();
            if took < shortest {
                shortest = took;
                let ours = unix_ms().saturating_sub(took.as_millis() as u64 / 2);
                ahead_ms = i64::try_from(theirs)
                    .unwrap_or(i64::MAX)
                    .saturating_sub_unsigned(ours);
            }
        }
        Ok(ahead_ms)
    }

    async fn probe(&mut self, to: &[String], depth: Depth) -> Result<Vec<Measurement>, String> {
        let reply = self.call(to, depth, PROBE_TIMEOUT).await?;
        from_document("measurements", &reply.measurements).map_err(|bad| bad.to_string())
    }
}

async fn ask(view: &ClusterView, tls: &Tls, from: &Endpoint, to: &[String]) -> Answer {
    let mut answer = Answer {
        from: from.daemon.clone(),
        clock_ahead_ms: None,
        measurements: Vec::new(),
        error: None,
    };
    let asked = async {
        let mut daemon = Daemon::new(view, tls, from)?;
        answer.clock_ahead_ms = Some(daemon.clock_ahead_ms().await?);
        daemon.probe(to, Depth::Quick).await
    };
    match asked.await {
        Ok(measurements) => answer.measurements = measurements,
        Err(why) => answer.error = Some(why),
    }
    answer
}

/// Measures the `wanted` links, one after the other.
async fn add_bandwidths(
    view: &ClusterView,
    tls: &Tls,
    hosts: &Hosts,
    answers: &mut [Answer],
    wanted: impl Fn(&Principal, &Principal) -> bool + Sync,
) {
    for answer in answers {
        if let Err(why) = add_bandwidth(view, tls, hosts, answer, &wanted).await {
            answer.error = Some(why);
        }
    }
}

/// Each host's first daemon stands for it. A witness moves no data.
async fn add_bandwidth(
    view: &ClusterView,
    tls: &Tls,
    hosts: &Hosts,
    answer: &mut Answer,
    wanted: &(dyn Fn(&Principal, &Principal) -> bool + Sync),
) -> Result<(), String> {
    let mut ends: Vec<&Endpoint> = hosts.list.iter().map(|host| &host.daemons[0]).collect();
    ends.retain(|end| !matches!(end.daemon, Principal::Witness(_)));
    let Some(&from) = ends.iter().find(|end| end.daemon == answer.from) else {
        return Ok(());
    };
    let mut daemon = Daemon::new(view, tls, from)?;
    ends.retain(|to| wanted(&answer.from, &to.daemon));
    for to in ends {
        let known = answer
            .measurements
            .iter_mut()
            .rfind(|it| it.to.daemon == to.daemon);
        if let Some(known) = known.filter(|it| it.fault.is_none()) {
            let found = daemon.probe(&[to.daemon.path()], Depth::Bandwidth).await?;
            let rate = found.last().and_then(|it| it.bytes_per_second);
            known.bytes_per_second = known.bytes_per_second.max(rate);
        }
    }
    Ok(())
}

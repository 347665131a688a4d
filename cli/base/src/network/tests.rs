use proto_base::id::NodeId;
use proto_cluster::cluster::*;
use proto_cluster::network::*;

use super::result::{Answer, summarise};
use super::*;
use crate::status::{Health, judge};

fn node(number: u64) -> Principal {
    Principal::Node(NodeId(number))
}

fn gateway(number: u64) -> Principal {
    Principal::Gateway(format!("s{number}-gw"))
}

/// Three servers, each with a node and a gateway.
fn servers() -> ClusterStatus {
    let mut status = ClusterStatus::default();
    for n in 1..=3 {
        status.view.members.push(Member {
            id: NodeId(n),
            name: format!("s{n}"),
            role: Role::Node,
            control_addr: format!("h{n}:7400"),
            data_addr: format!("h{n}:7401"),
        });
        status.view.gateways.push(GatewayInfo {
            name: format!("s{n}-gw"),
            control_addr: format!("h{n}:7410"),
            portal: format!("h{n}:3260"),
            nvme_portal: None,
        });
    }
    status
}

/// The causes when each pair's first gateway fails to reach the second server's data port.
fn causes(pairs: &[(u64, u64)], fault: LinkFault) -> Vec<String> {
    let link = |&(from, to)| BrokenLink {
        from: gateway(from),
        to: node(to),
        port: Port::Data,
        fault,
    };
    let broken: Vec<BrokenLink> = pairs.iter().map(link).collect();
    let hosts = Hosts::of(&servers().view);
    diagnose(&hosts, &broken)
        .into_iter()
        .map(|it| it.reason.cause)
        .collect()
}

#[test]
fn one_peer_blames_the_link_and_several_blame_the_host() {
    assert_eq!(
        causes(&[(3, 2)], LinkFault::Timeout),
        ["the link between s2 and s3 is broken: s3 cannot connect to s2 at h2:7401 (timeout)"]
    );
    assert_eq!(
        causes(&[(1, 3), (2, 3)], LinkFault::Refused),
        ["s3 is cut off: s1 and s2 cannot connect to s3 at h3:7401 (refused)"]
    );
    let mtu = LinkFault::Mtu {
        passes_bytes: 1_500,
        mtu_bytes: 9_000,
    };
    assert_eq!(
        causes(&[(1, 2), (2, 1), (2, 3)], mtu),
        ["the links of s2 to s1 and s3 drop packets above 1500 bytes, but the hosts' MTU is 9000"]
    );
}

#[test]
fn a_link_that_no_volume_needs_is_only_a_warning() {
    let verdict = |to| {
        let mut status = servers();
        status.network.broken.push(BrokenLink {
            from: node(1),
            to,
            port: Port::Control,
            fault: LinkFault::Timeout,
        });
        let verdict = judge(&status);
        assert!(
            verdict.why.concat().contains("`cluster check-network`"),
            "{verdict:?}"
        );
        verdict.health
    };
    assert_eq!(verdict(gateway(2)), Health::Healthy);
    assert_eq!(verdict(node(2)), Health::Degraded);
}

#[test]
fn a_lossy_link_degrades_the_cluster_and_fails_the_check() {
    let mut status = servers();
    status.network.lossy.push(BrokenLink {
        from: gateway(1),
        to: node(2),
        port: Port::Data,
        fault: LinkFault::Lossy,
    });
    assert_eq!(judge(&status).health, Health::Degraded);
    let found = summarise(&status, &Hosts::of(&status.view), &[]);
    assert_eq!(
        found.findings[0].cause,
        "the link between s1 and s2 drops many packets, which slows I/O"
    );
}

#[test]
fn remote_gateways_and_other_hosts_loopback_ports_are_not_probed() {
    let mut view = servers().view;
    view.gateways[0].control_addr = "127.0.0.1:7410".into();
    view.gateways[1].control_addr = GatewayInfo::address_via("s2-gw", "h1:7400");
    let probed = Endpoint::probed_by(&view, &node(3));
    let addrs: Vec<&str> = probed.iter().map(|it| it.addr.as_str()).collect();
    assert_eq!(
        addrs,
        ["h1:7400", "h1:7401", "h2:7400", "h2:7401", "h3:7410"]
    );
    assert_eq!(Endpoint::probed_by(&view, &gateway(2)), []);
}

#[test]
fn untested_links_and_distant_clocks_fail_the_check() {
    let status = servers();
    let answer = |number, ahead_ms| Answer {
        from: node(number),
        clock_ahead_ms: Some(ahead_ms),
        measurements: Vec::new(),
        error: None,
    };
    let found = summarise(
        &status,
        &Hosts::of(&status.view),
        &[answer(1, -200_000), answer(2, 200_000)],
    );
    let codes: Vec<ReasonCode> = found.findings.iter().map(|it| it.code).collect();
    assert_eq!(
        codes,
        [
            ReasonCode::Unanswered,
            ReasonCode::Unanswered,
            ReasonCode::ClockSkew
        ]
    );
    assert!(!found.ok && found.links.iter().all(|link| link.state == "unknown"));
}

#[test]
fn a_stopped_daemon_and_different_mtus_are_no_broken_links() {
    let status = servers();
    let measure = |to: Endpoint| Measurement {
        fault: (to.daemon == gateway(2)).then_some(LinkFault::Refused),
        round_trip_us: Some(50),
        packet_bytes: Some(if to.daemon == node(3) { 1_500 } else { 9_000 }),
        bytes_per_second: None,
        to,
    };
    let probed = Endpoint::probed_by(&status.view, &node(1));
    let running = Answer {
        from: node(1),
        clock_ahead_ms: Some(0),
        measurements: probed.into_iter().map(measure).collect(),
        error: None,
    };
    let stopped = Answer {
        from: gateway(2),
        clock_ahead_ms: None,
        measurements: Vec::new(),
        error: Some("refused".into()),
    };
    let found = summarise(&status, &Hosts::of(&status.view), &[running, stopped]);
    let causes: Vec<&str> = found.findings.iter().map(|it| it.cause.as_str()).collect();
    assert_eq!(
        causes,
        ["s2-gw is probably stopped: it refuses every connection"]
    );
    assert!(found.notes[0].contains("s1 sends s3 packets of 1500 bytes"));
}

#[test]
fn a_link_far_below_the_others_is_a_finding_if_it_is_slow_and_otherwise_a_note() {
    let status = servers();
    let check = |mbit_to_s3: u64| {
        let answer = |number| {
            let measure = |to: Endpoint| {
                let mbit = if to.daemon == node(3) {
                    mbit_to_s3
                } else {
                    9_400
                };
                Measurement {
                    fault: None,
                    round_trip_us: Some(50),
                    packet_bytes: Some(1_500),
                    bytes_per_second: (to.port == Port::Data).then_some(mbit * 125_000),
                    to,
                }
            };
            let probed = Endpoint::probed_by(&status.view, &node(number));
            Answer {
                from: node(number),
                clock_ahead_ms: Some(0),
                measurements: probed.into_iter().map(measure).collect(),
                error: None,
            }
        };
        summarise(&status, &Hosts::of(&status.view), &[1, 2, 3].map(answer))
    };
    let slow = check(10);
    let causes: Vec<&str> = slow.findings.iter().map(|it| it.cause.as_str()).collect();
    assert_eq!(
        causes,
        ["the links of s3 to s1 and s2 are too slow, which delays I/O"]
    );
    let gigabit = check(940);
    assert!(gigabit.ok);
    assert_eq!(
        gigabit.notes,
        ["s1 sends s3 only 940.0 Mbit/s, and the fastest link carries 9.4 Gbit/s"]
    );
    assert!(check(3_000).notes.is_empty());
}

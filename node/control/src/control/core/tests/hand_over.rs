//! Gateway `a` loses nodes 1 and 2, which answer the leader. Gateway `b` is its partner.

use node_metadata::state::fixtures::{MIRROR, rid};
use proto_cluster::network::{BrokenLink, LinkFault, Port};

use super::*;

impl Rig {
    fn with_partner() -> Self {
        Self::with_replicas(3, 1)
    }

    fn with_replicas(replicas: u32, min_in_sync: u32) -> Self {
        let mut bench = Bench {
            machine: Metadata::default(),
            requests: 1_000,
        };
        let definition = definition();
        bench.ok(Command::Init { definition });
        for node in [1, 2, 3].map(NodeId) {
            let pools = vec![pool(node.0, "p1", 4 << 20)];
            bench.ok(Command::ReportPools { node, pools });
        }
        let mut create = bench.create(VOLUME, "tank", 10);
        if let Command::CreateVolume { spec, mirrors, .. } = &mut create {
            mirrors[0].replicas.truncate(replicas as usize);
            spec.replicas = replicas;
            spec.min_in_sync = min_in_sync;
        }
        bench.ok(create);
        for node in (1..=replicas.into()).map(NodeId) {
            let replica = rid(10 + u128::from(node.0));
            bench.ok(Command::ReplicaReady { node, replica });
        }
        let level = FeatureLevel::VOLUME_OPTIONS;
        bench.ok(Command::RaiseFeatureLevel { level });
        for name in ["a", "b"] {
            let gateway = GatewayInfo {
                control_addr: format!("host-{name}:7410"),
                portal: format!("host-{name}:3260"),
                ..gateway(name)
            };
            bench.ok(Command::RegisterGateway { gateway });
        }
        let mut change = Box::<OptionsChange>::default();
        change.failover.owner = Some("a".into());
        change.failover.partner = Some("b".into());
        bench.ok(Command::ChangeOptions {
            volume: VOLUME,
            change,
        });
        bench.open("a", false, true);
        let mut rig = Self::of(&bench.machine);
        rig.campaign();
        rig.answer(&[MsgAppend]);
        rig.core.network.reporting = ["a", "b"].map(|it| Principal::Gateway(it.into())).into();
        rig.pass(5_000);
        rig.owner_reports(None);
        rig
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.tick(100);
            self.answer(&[MsgHeartbeat, MsgAppend]);
        }
        for name in ["a", "b"] {
            let heard = &mut self.core.gateways_heard;
            heard.insert(name.into(), self.now.boot_ms);
        }
    }

    fn volume(&self) -> &VolumeInfo {
        &self.core.machine().volumes()[&VOLUME]
    }

    /// Reports this fault of the first two replicas. Returns whether the lease was renewed.
    fn owner_reports(&mut self, fault: Option<ReasonCode>) -> bool {
        self.reports([fault, fault, None], 1_000)
    }

    /// The session's owner reports faults that have lasted for `age_ms`.
    fn reports(&mut self, faults: [Option<ReasonCode>; 3], age_ms: u64) -> bool {
        let replica = |(id, code): (u128, Option<ReasonCode>)| ReplicaReport {
            replica: rid(id),
            condition: code.map_or(ReplicaCondition::InSync, |_| ReplicaCondition::Missing),
            since_unix_ms: 0,
            regions_todo: 0,
            regions_total: 0,
            bytes_copied: 0,
            bytes_per_second: 0,
            eta_ms: None,
            reason: String::new(),
            code,
        };
        let mirrors = vec![MirrorReport {
            mirror: MIRROR,
            replicas: (11..).zip(faults).map(replica).collect(),
            waiting: None,
            waiting_code: None,
            set_version: Some(self.volume().mirrors[0].in_sync.version),
            in_flight: 0,
            dirty_regions: 0,
            io: MirrorIo::default(),
        }];
        let report = Some(SessionReport {
            mirrors,
            sent_unix_ms: age_ms,
            ..SessionReport::default()
        });
        let sessions = vec![SessionRenewal {
            volume: VOLUME,
            epoch: self.volume().session.epoch,
            report,
        }];
        let renewal = Request::Renew {
            gateway: self.volume().session.owner().unwrap().into(),
            sessions,
        };
        let ticket = self.ask(Request::FromGateway(Software::current(), Box::new(renewal)));
        self.answer(&[MsgHeartbeat, MsgAppend]);
        matches!(&self.answers[&ticket], Ok(Reply::Renewed(it)) if !it.results.is_empty())
    }

    /// If the partner may open the volume, returns how long the old lease may last.
    fn partner_opens(&mut self) -> Option<u64> {
        let open = Request::Open {
            request: self.request(),
            volume: VOLUME,
            gateway: "b".into(),
            take_over: false,
        };
        let ticket = self.ask(Request::FromGateway(Software::current(), Box::new(open)));
        self.answer(&[MsgAppend]);
        match &self.answers[&ticket] {
            Ok(Reply::Opened(opened)) => Some(opened.old_lease_ms),
            _ => None,
        }
    }

    /// Whether the owner may evict both replicas now.
    fn evicts(&mut self) -> bool {
        let command = Command::ChangeSet {
            volume: VOLUME,
            mirror: MIRROR,
            epoch: Epoch(1),
            expected: self.volume().mirrors[0].in_sync.version,
            members: vec![rid(13)],
            awaited: Vec::new(),
        };
        let request = self.request();
        let ticket = self.ask(Request::Lead(request, command));
        self.answer(&[MsgAppend]);
        self.answers[&ticket].is_ok()
    }
}

#[test]
fn an_owner_that_has_lost_its_links_is_replaced_and_evicts_nothing() {
    let mut rig = Rig::with_partner();
    assert!(!rig.evicts());
    assert!(!rig.owner_reports(Some(ReasonCode::ConnectionLost)));
    assert_eq!(rig.volume().export.as_deref(), Some("b"));
    rig.pass(5_000);
    assert!(!rig.evicts());
}

#[test]
fn the_successor_of_an_owner_that_releases_its_session_waits_for_no_lease() {
    let mut rig = Rig::with_partner();
    rig.owner_reports(Some(ReasonCode::ConnectionLost));
    assert_eq!(rig.partner_opens(), None);
    let close = Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: false,
    };
    let request = rig.request();
    rig.ask(Request::Lead(request, close));
    rig.answer(&[MsgAppend]);
    assert_eq!(rig.partner_opens(), Some(0));
}

#[test]
fn the_successor_of_a_silent_owner_opens_under_its_lease() {
    let mut rig = Rig::with_partner();
    rig.owner_reports(Some(ReasonCode::ConnectionLost));
    rig.pass(3_000);
    assert!(rig.partner_opens() > Some(3_000));
}

#[test]
fn failing_disks_are_evicted_without_a_hand_over() {
    let mut rig = Rig::with_partner();
    assert!(rig.owner_reports(Some(ReasonCode::DiskFailing)));
    assert!(rig.evicts());
}

#[test]
fn the_eviction_of_a_killed_node_does_not_wait() {
    let mut rig = Rig::with_partner();
    rig.step(Input::Disconnected(2));
    assert!(rig.evicts());
}

#[test]
fn a_node_that_has_restarted_is_no_evidence_against_the_owner() {
    let mut rig = Rig::with_partner();
    rig.step(Input::Disconnected(2));
    rig.pass(500);
    assert!(rig.owner_reports(Some(ReasonCode::ConnectionLost)));
    assert!(!rig.evicts());
    rig.pass(3_500);
    assert!(rig.evicts());
}

#[test]
fn a_partner_with_a_broken_link_does_not_take_over() {
    let mut rig = Rig::with_partner();
    rig.core.network.broken.push(BrokenLink {
        from: Principal::Gateway("b".into()),
        to: Principal::Node(NodeId(2)),
        port: Port::Data,
        fault: LinkFault::Timeout,
    });
    assert!(rig.owner_reports(Some(ReasonCode::ConnectionLost)));
    assert!(rig.evicts());
}

#[test]
fn an_owner_that_is_still_attaching_keeps_its_volume() {
    let mut rig = Rig::with_partner();
    assert!(rig.owner_reports(Some(ReasonCode::NotReached)));
    assert_eq!(rig.volume().export.as_deref(), Some("a"));
}

/// `link` gives the ends and the port of the failing probe between the owner and a node.
fn is_replaced_behind_a_wrong_mtu(link: fn(Principal, Principal) -> (Principal, Principal, Port)) {
    let mut rig = Rig::with_partner();
    for node in [1, 2] {
        assert!(rig.owner_reports(None));
        let (from, to, port) = link(
            Principal::Gateway("a".into()),
            Principal::Node(NodeId(node)),
        );
        let fault = LinkFault::Mtu {
            passes_bytes: 1_500,
            mtu_bytes: 9_000,
        };
        rig.core.network.broken.push(BrokenLink {
            from,
            to,
            port,
            fault,
        });
    }
    assert!(!rig.owner_reports(None));
    assert_eq!(rig.volume().export.as_deref(), Some("b"));
}

#[test]
fn an_owner_that_sends_no_large_packets_is_replaced_before_it_notices() {
    is_replaced_behind_a_wrong_mtu(|owner, node| (owner, node, Port::Data));
}

#[test]
fn an_owner_that_receives_no_large_packets_is_replaced_before_it_notices() {
    is_replaced_behind_a_wrong_mtu(|owner, node| (node, owner, Port::Control));
}

impl Rig {
    /// No other host can connect to gateway `b`.
    fn firewall_partner(&mut self) {
        let others = [Principal::Gateway("a".into()), Principal::Node(NodeId(1))];
        let network = &mut self.core.network;
        network.reporting.push(others[1].clone());
        network.broken.extend(others.map(|from| BrokenLink {
            from,
            to: Principal::Gateway("b".into()),
            port: Port::Control,
            fault: LinkFault::Timeout,
        }));
    }

    fn set_in_use(&mut self, gateway: &str, is_in_use: bool) {
        let volumes = is_in_use.then_some(VOLUME).into_iter().collect();
        self.core.network.in_use.insert(gateway.into(), volumes);
    }

    /// A volume that has just moved to `b`, which has opened it.
    fn handed_over(had_hosts: bool) -> Self {
        let mut rig = Self::with_partner();
        rig.set_in_use("a", had_hosts);
        rig.set_in_use("b", false);
        rig.owner_reports(Some(ReasonCode::ConnectionLost));
        rig.pass(3_000);
        assert!(rig.partner_opens().is_some());
        rig
    }

    /// The gateway that should serve the volume after `b` has been its owner for this long.
    fn export_after(&mut self, ms: u64) -> &str {
        self.pass(ms);
        assert!(self.owner_reports(None));
        self.volume().export.as_deref().unwrap()
    }
}

#[test]
fn a_partner_that_no_host_can_reach_does_not_take_over() {
    let mut rig = Rig::with_partner();
    rig.firewall_partner();
    assert!(rig.owner_reports(Some(ReasonCode::ConnectionLost)));
    assert!(rig.evicts());
}

#[test]
fn the_loss_of_one_node_moves_the_volume_only_after_the_probes_have_had_their_time() {
    let mut rig = Rig::with_replicas(2, 2);
    rig.pass(5_000);
    let faults = [None, Some(ReasonCode::ConnectionLost), None];
    assert!(rig.reports(faults, 2_000));
    assert!(!rig.reports(faults, 5_000));
    assert_eq!(rig.volume().export.as_deref(), Some("b"));
}

#[test]
fn a_hand_over_is_undone_when_the_new_owner_proves_unreachable() {
    let mut rig = Rig::handed_over(false);
    assert_eq!(rig.export_after(3_000), "b");
    rig.firewall_partner();
    assert_eq!(rig.export_after(0), "a");
    assert_eq!(rig.volume().partner(), Some("b"));
}

#[test]
fn a_hand_over_that_no_host_follows_is_undone_and_not_repeated() {
    let mut rig = Rig::handed_over(true);
    assert_eq!(rig.export_after(9_000), "b");
    assert_eq!(rig.export_after(9_000), "a");
    let open = Request::Open {
        request: rig.request(),
        volume: VOLUME,
        gateway: "a".into(),
        take_over: true,
    };
    rig.ask(Request::FromGateway(Software::current(), Box::new(open)));
    rig.answer(&[MsgAppend]);
    assert_eq!(rig.volume().session.owner(), Some("a"));
    rig.core
        .network
        .broken
        .extend([1, 2].map(|node| BrokenLink {
            from: Principal::Gateway("a".into()),
            to: Principal::Node(NodeId(node)),
            port: Port::Data,
            fault: LinkFault::Timeout,
        }));
    assert!(rig.owner_reports(Some(ReasonCode::ConnectionLost)));
    assert_eq!(rig.volume().export.as_deref(), Some("a"));
}

#[test]
fn a_hand_over_stays_if_a_host_has_followed_or_none_was_connected() {
    let mut followed = Rig::handed_over(true);
    followed.set_in_use("b", true);
    assert_eq!(followed.export_after(1_000), "b");
    followed.set_in_use("b", false);
    assert_eq!(followed.export_after(18_000), "b");
    assert_eq!(Rig::handed_over(false).export_after(18_000), "b");
}

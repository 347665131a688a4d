use proto_base::id::{NodeId, VolumeId};
use proto_cluster::level::{FeatureLevel, Software};
use proto_cluster::network::Port;

use super::*;
use crate::stops::tests::{cut, paired};
use crate::stops::{Login, Logins};
use crate::verdict::judge;

const GUEST: &str = "iqn.2026-01.example:a";
const OTHER: &str = "iqn.2026-01.example:b";

/// `gateway-1` owns `tank`, `gateway-2` is the partner, and only [`GUEST`] is admitted.
fn cluster(hosts: u64) -> ClusterStatus {
    let mut status = paired(hosts);
    status.view.feature_level = FeatureLevel::LOCAL_OWNERS;
    for gateway in &mut status.gateways {
        gateway.software = Some(Software::current());
        let name = gateway.name.clone();
        status.network.logins.entry(name).or_default();
    }
    admit(&mut status, GUEST);
    status
}

fn tank(status: &mut ClusterStatus) -> &mut VolumeInfo {
    &mut status.view.volumes[0]
}

fn admit(status: &mut ClusterStatus, initiator: &str) {
    let access = &mut tank(status).access;
    access.restricted = true;
    access.entries.push(AccessEntry {
        initiator: initiator.into(),
        ..AccessEntry::default()
    });
}

fn encrypt(status: &mut ClusterStatus) {
    tank(status).options.encryption.key_id = Some(Hex([1; 32]));
}

fn unlink_partner(status: &mut ClusterStatus) {
    let reason = Reason::new(ReasonCode::PartnerUnlinked, "the partner has no link");
    let report = &mut status.sessions[0].report;
    report.warnings.push(reason.to_string());
    report.reasons.push(reason);
}

fn set_zones(status: &mut ClusterStatus, zones: [&str; 4]) {
    status.view.healing.zones = (1..).map(NodeId).zip(zones.map(str::to_owned)).collect();
}

/// Logs [`GUEST`] in from this host, at these gateways.
fn log_in(status: &mut ClusterStatus, host: u64, gateways: &[u64]) -> Logins {
    let volume = tank(status).id;
    let mut logins = Logins::default();
    for at in gateways {
        let gateway = format!("gateway-{at}");
        let reported = status.network.logins.entry(gateway.clone()).or_default();
        reported.insert(volume, *at == host);
        logins.listed.insert(Login {
            volume,
            gateway,
            initiator: GUEST.into(),
        });
    }
    logins
}

fn request(host: &str) -> NearRequest {
    NearRequest {
        host: vec![host.into()],
        initiator: GUEST.into(),
        ..NearRequest::default()
    }
}

/// The numbers of the next owner and partner.
fn moved(status: &ClusterStatus, logins: &Logins, request: &NearRequest) -> Option<String> {
    let next = near_move(status, &status.view.volumes[0], logins, request)?;
    let pair = format!("{} {}", next.owner, next.partner.unwrap_or_default());
    Some(pair.replace("gateway-", "").trim().to_owned())
}

fn started_on(status: &ClusterStatus, host: &str) -> Option<String> {
    moved(status, &Logins::default(), &request(host))
}

fn wants_swap(status: &ClusterStatus) -> bool {
    let verdicts = judge(&status.view, &status.network);
    local_partner(status, &verdicts, &status.view.volumes[0]).is_some()
}

#[test]
fn a_host_is_found_by_its_address_its_node_or_its_gateway() {
    let status = cluster(3);
    for host in ["10.0.0.3", "::ffff:10.0.0.3", "Node-3", "gateway-3"] {
        assert_eq!(started_on(&status, host).unwrap(), "3 1", "{host}");
    }
    assert_eq!(started_on(&status, "node-2").unwrap(), "2 1");
    for host in ["node-1", "10.0.0.9", "127.0.0.1", ""] {
        assert_eq!(started_on(&status, host), None, "{host}");
    }
}

#[test]
fn a_start_replaces_a_partner_that_is_down_but_never_drops_one() {
    let mut status = cluster(3);
    status.gateways[1].heard_unix_ms = None;
    assert_eq!(started_on(&status, "node-1").unwrap(), "1 3");
    status.gateways[0].heard_unix_ms = None;
    assert_eq!(started_on(&status, "node-3"), None);
    tank(&mut status).options.failover.partner = None;
    assert_eq!(started_on(&status, "node-3").unwrap(), "3");
}

#[test]
fn a_start_keeps_the_gateways_in_different_zones() {
    let mut status = cluster(4);
    set_zones(&mut status, ["east", "west", "east", "west"]);
    assert_eq!(started_on(&status, "node-3").unwrap(), "3 2");
    assert_eq!(started_on(&status, "node-4").unwrap(), "4 1");
}

#[test]
fn a_start_moves_no_volume_that_is_shared_fixed_or_tied() {
    let changes: [fn(&mut ClusterStatus); 6] = [
        |status| admit(status, OTHER),
        |status| tank(status).options.locality.chosen_owner = Some("gateway-1".into()),
        |status| tank(status).options.failover.floating_ip = "10.0.0.50/24".parse().ok(),
        |status| status.view.healing.maintenance.extend([NodeId(3)]),
        |status| {
            cut(
                status,
                Principal::Gateway("gateway-3".into()),
                1,
                Port::Data,
            )
        },
        encrypt,
    ];
    for (case, change) in changes.iter().enumerate() {
        let mut status = cluster(3);
        change(&mut status);
        assert_eq!(started_on(&status, "node-3"), None, "case {case}");
    }
}

#[test]
fn a_start_moves_no_volume_that_may_have_a_session() {
    let mut status = cluster(3);
    let logins = log_in(&mut status, 3, &[1]);
    assert_eq!(moved(&status, &logins, &request("node-3")), None);
    let mut logins = Logins::default();
    logins.unlisted.insert("gateway-2".into());
    assert_eq!(moved(&status, &logins, &request("node-3")), None);
}

#[test]
fn an_encrypted_volume_moves_only_to_its_key() {
    let mut status = cluster(3);
    encrypt(&mut status);
    assert_eq!(started_on(&status, "node-2").unwrap(), "2 1");
    unlink_partner(&mut status);
    assert_eq!(started_on(&status, "node-2"), None);
    let with_key = NearRequest {
        brings_key: true,
        ..request("node-3")
    };
    assert_eq!(
        moved(&status, &Logins::default(), &with_key).unwrap(),
        "3 1"
    );
}

#[test]
fn a_migration_changes_only_the_partner() {
    let to = |host: &str| NearRequest {
        initiator: OTHER.into(),
        is_migrating: true,
        ..request(host)
    };
    let mut status = cluster(4);
    admit(&mut status, OTHER);
    let logins = log_in(&mut status, 1, &[1, 2]);
    assert_eq!(moved(&status, &logins, &to("node-3")).unwrap(), "1 3");
    assert_eq!(moved(&status, &logins, &to("node-2")), None);
    let clone = NearRequest {
        is_migrating: false,
        ..to("node-3")
    };
    assert_eq!(moved(&status, &logins, &clone), None);

    set_zones(&mut status, ["east", "west", "east", "west"]);
    assert_eq!(moved(&status, &logins, &to("node-3")), None);
    assert_eq!(moved(&status, &logins, &to("node-4")).unwrap(), "1 4");
}

#[test]
fn a_migration_changes_the_partner_unless_the_source_depends_on_it() {
    let request = NearRequest {
        initiator: OTHER.into(),
        is_migrating: true,
        ..request("node-3")
    };
    let mut status = cluster(4);
    assert_eq!(moved(&status, &Logins::default(), &request), None);
    admit(&mut status, OTHER);
    for source in [1, 2, 4] {
        let logins = log_in(&mut status, source, &[1, 2]);
        assert_eq!(moved(&status, &logins, &request).unwrap(), "1 3");
    }
    let logins = log_in(&mut status, 2, &[2]);
    assert_eq!(moved(&status, &logins, &request), None);

    let logins = log_in(&mut status, 2, &[1]);
    status.gateways[1].heard_unix_ms = None;
    assert_eq!(moved(&status, &logins, &request).unwrap(), "1 3");
    status.gateways[0].heard_unix_ms = None;
    assert_eq!(moved(&status, &Logins::default(), &request), None);
}

/// The partner that returns if a migration from host 1 to host 3 is cancelled after `change`.
fn restored_after(change: fn(&mut ClusterStatus)) -> Option<String> {
    let mut status = cluster(3);
    admit(&mut status, OTHER);
    let logins = log_in(&mut status, 1, &[1]);
    let request = NearRequest {
        initiator: OTHER.into(),
        is_migrating: true,
        ..request("node-3")
    };
    let next = near_move(&status, &status.view.volumes[0], &logins, &request).unwrap();
    tank(&mut status).options.failover.partner = next.partner;
    tank(&mut status).options.locality.migration = next.migration;
    change(&mut status);
    partner_to_restore(&status, &status.view.volumes[0]).map(str::to_owned)
}

fn shut_down_former_partner(status: &mut ClusterStatus) {
    let gateway = Principal::Gateway("gateway-2".into());
    status.view.membership.shutting_down.insert(gateway);
}

#[test]
fn a_cancelled_migration_restores_a_partner_in_maintenance() {
    let restored = restored_after(|status| status.view.healing.maintenance.extend([NodeId(2)]));
    assert_eq!(restored.unwrap(), "gateway-2");
}

#[test]
fn a_cancelled_migration_restores_no_partner_that_is_down_or_worse() {
    assert_eq!(restored_after(|_| {}).unwrap(), "gateway-2");
    let changes: [fn(&mut ClusterStatus); 5] = [
        |status| status.gateways[1].heard_unix_ms = None,
        shut_down_former_partner,
        |status| {
            let gateway = Principal::Gateway("gateway-2".into());
            cut(status, gateway, 1, Port::Data);
        },
        |status| tank(status).export = Some("gateway-2".into()),
        |status| tank(status).options.failover.partner = None,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        assert_eq!(restored_after(change), None, "case {case}");
    }
    let instead_of_a_crashed_target = restored_after(|status| {
        shut_down_former_partner(status);
        status.gateways[2].heard_unix_ms = None;
    });
    assert_eq!(instead_of_a_crashed_target.unwrap(), "gateway-2");
}

#[test]
fn locality_is_unknown_without_a_login_or_the_owners_report() {
    let is_local = |status: &ClusterStatus| is_owner_local(status, &status.view.volumes[0]);
    let mut status = cluster(3);
    assert_eq!(is_local(&status), None);
    log_in(&mut status, 1, &[1, 2]);
    assert_eq!(is_local(&status), Some(true));
    log_in(&mut status, 2, &[1, 2]);
    assert_eq!(is_local(&status), Some(false));
    status.network.logins.remove("gateway-1");
    assert_eq!(is_local(&status), None);
}

#[test]
fn only_a_ready_partner_on_the_only_host_is_promoted() {
    let mut wanted = cluster(3);
    log_in(&mut wanted, 2, &[1, 2]);
    assert!(wants_swap(&wanted));
    let changes: [fn(&mut ClusterStatus); 9] = [
        |status| admit(status, OTHER),
        |status| tank(status).access.entries[0].initiator = ANY_INITIATOR.into(),
        |status| tank(status).options.locality.chosen_owner = Some("gateway-1".into()),
        |status| status.view.healing.maintenance.extend([NodeId(2)]),
        |status| {
            cut(
                status,
                Principal::Gateway("gateway-2".into()),
                3,
                Port::Data,
            )
        },
        |status| status.view.gateways[1].control_addr = "10.0.0.1:7411".into(),
        |status| drop(status.network.logins.remove("gateway-2")),
        // The same initiator name is in use on the owner's host.
        |status| drop(log_in(status, 1, &[1])),
        unlink_partner,
    ];
    for (case, change) in changes.iter().enumerate() {
        let mut status = wanted.clone();
        change(&mut status);
        assert!(!wants_swap(&status), "case {case}");
    }
}

/// A cluster with one volume for each pair of owner and partner.
fn with_pairs(pairs: &[(u64, u64)]) -> ClusterStatus {
    let mut status = cluster(3);
    let volume = status.view.volumes.remove(0);
    let session = status.sessions.remove(0);
    for (number, (owner, partner)) in (1..).zip(pairs) {
        let mut volume = volume.clone();
        volume.id = VolumeId::from_bytes([number; 16]);
        let gateway = format!("gateway-{owner}");
        volume.export = Some(gateway.clone());
        volume.session.state = SessionState::Open { gateway };
        volume.options.failover.partner = Some(format!("gateway-{partner}"));
        status.sessions.push(SessionStatus {
            volume: volume.id,
            ..session.clone()
        });
        status.view.volumes.push(volume);
    }
    status
}

/// How many volumes each gateway owns after the swaps.
fn balanced(status: &ClusterStatus, logins: &Logins) -> [usize; 3] {
    let swaps = owner_swaps(status, logins);
    ["gateway-1", "gateway-2", "gateway-3"].map(|gateway| {
        let volumes = status.view.volumes.iter();
        let owned = volumes.filter(|it| it.export.as_deref() == Some(gateway));
        owned.count() + swaps.iter().filter(|it| it.to == gateway).count()
            - swaps.iter().filter(|it| it.from == gateway).count()
    })
}

#[test]
fn swaps_even_out_the_owners_even_through_a_third_gateway() {
    let idle = Logins::default();
    let rebooted = with_pairs(&[(1, 2), (1, 2), (1, 3), (1, 3), (2, 3), (2, 3)]);
    assert_eq!(balanced(&rebooted, &idle), [2, 2, 2]);
    let chained = with_pairs(&[(1, 2), (1, 2), (1, 2), (2, 3), (2, 3), (3, 2)]);
    assert_eq!(balanced(&chained, &idle), [2, 2, 2]);
    assert!(owner_swaps(&with_pairs(&[(1, 2), (1, 2), (2, 1)]), &idle).is_empty());
}

#[test]
fn balancing_spares_local_and_fixed_owners_and_hosts_with_one_path() {
    let mut pair = with_pairs(&[(1, 2), (1, 2)]);
    pair.view.volumes[1].options.locality.chosen_owner = Some("gateway-1".into());
    for (host, gateways, expected) in [
        (3, &[1, 2][..], [1, 1, 0]),
        (3, &[1], [2, 0, 0]),
        (1, &[1, 2], [2, 0, 0]),
    ] {
        let mut status = pair.clone();
        let logins = log_in(&mut status, host, gateways);
        assert_eq!(balanced(&status, &logins), expected, "{host} {gateways:?}");
    }
}

mod limits;

use proto_base::id::VolumeId;
use uuid::Uuid;

use super::*;
use crate::command::PlannedReplica;
use crate::state::healing::HealingCommand::{EndChange, PlanChange};
use crate::state::resize::ResizeCommand;
use crate::state::tests::{Bench, VOLUME, rid};

const MIB: u64 = 1 << 20;
const OWN: VolumeId = VolumeId(Uuid::from_u128(900));
const SECOND: VolumeId = VolumeId(Uuid::from_u128(901));

fn admin(request: ApiTokenRequest) -> Command {
    Command::ApiTokens(ApiTokenCommand::Change {
        request,
        unix_ms: 1,
    })
}

fn create(secret: char, role: ApiRole, replace: bool) -> Command {
    let quota_bytes = (role == ApiRole::Provisioner).then_some(2 * MIB);
    let spec = ApiTokenSpec {
        name: "ci".into(),
        role,
        quota_bytes,
        ttl_ms: None,
        replace,
    };
    admin(ApiTokenRequest::Create {
        spec,
        hash: secret.to_string().repeat(64),
        limits: Vec::new(),
    })
}

fn by(secret: char, command: Command) -> Command {
    Command::ApiTokens(ApiTokenCommand::Provision {
        hash: secret.to_string().repeat(64),
        command: Box::new(command),
    })
}

fn unexport(volume: VolumeId) -> Command {
    Command::ExportVolume {
        volume,
        gateway: None,
    }
}

fn resize(size: u64) -> Command {
    Command::Resize(ResizeCommand::Request {
        volume: OWN,
        size,
        absent: Vec::new(),
    })
}

/// The provisioner `ci` has the secret `a` and a quota of 2 MiB. It owns `OWN` of 1 MiB, and not
/// `VOLUME`.
fn bench() -> Bench {
    let mut bench = Bench::ready();
    assert!(
        bench
            .machine
            .admit(&create('a', ApiRole::Provisioner, false))
            .is_err(),
        "older members cannot read it"
    );
    bench.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::API_TOKENS,
    });
    bench.ok(create('a', ApiRole::Provisioner, false));
    bench.ok(by('a', bench.create(OWN, "own", 20)));
    for n in 1..=3 {
        let replica = rid(20 + u128::from(n));
        bench.ok(Command::ReplicaReady {
            node: proto_base::id::NodeId(n),
            replica,
        });
    }
    bench
}

fn is_denial(refusal: Refusal) -> bool {
    proto_cluster::cluster::Explanation::recognise(refusal).code
        == proto_cluster::cluster::RefusalCode::TokenDenied
}

#[test]
fn a_provisioner_changes_only_the_volumes_that_it_owns() {
    let mut bench = bench();
    bench.ok(by('a', unexport(OWN)));
    assert!(matches!(
        bench.refused(by('a', unexport(VOLUME))),
        Refusal::NotFound { .. }
    ));
    bench.ok(admin(ApiTokenRequest::Give {
        volume: VOLUME,
        name: Some("ci".into()),
    }));
    bench.ok(admin(ApiTokenRequest::Give {
        volume: OWN,
        name: None,
    }));
    bench.ok(by('a', unexport(VOLUME)));
    assert!(matches!(
        bench.refused(by('a', unexport(OWN))),
        Refusal::NotFound { .. }
    ));
    assert_eq!(
        Metadata::decode(&bench.machine.encode()).unwrap(),
        bench.machine
    );
}

#[test]
fn a_provisioner_cannot_change_the_cluster_or_a_network() {
    let mut bench = bench();
    let mut change = Box::<OptionsChange>::default();
    change.failover.floating_ip = Some("192.0.2.1/24".parse().unwrap());
    for command in [
        create('b', ApiRole::Admin, true),
        Command::RemoveGateway { name: "gw".into() },
        Command::RecoverVolume {
            volume: OWN,
            unix_ms: 0,
        },
        Command::ChangeOptions {
            volume: OWN,
            change,
        },
        by('a', unexport(OWN)),
    ] {
        assert!(
            is_denial(bench.refused(by('a', command.clone()))),
            "{command:?}"
        );
    }
}

/// A request that moves a replica of `OWN` within its pool.
fn want(bench: &Bench, size: u64) -> Command {
    let replica = &bench.machine.volumes[&OWN].mirrors[0].replicas[0];
    let planned = ResizeMove {
        replica: replica.id,
        node: replica.node,
        pool: replica.pool.clone(),
    };
    Command::Resize(ResizeCommand::Want {
        volume: OWN,
        size,
        moves: vec![planned],
        unix_ms: 1,
    })
}

#[test]
fn a_size_that_waits_for_moves_counts_against_the_quota() {
    let mut bench = bench();
    bench.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::RESIZE_MOVES,
    });
    let refusal = bench.refused(by('a', want(&bench, 3 * MIB)));
    assert!(matches!(refusal, Refusal::NoSpace { available: MIB, .. }));
    bench.ok(by('a', want(&bench, 2 * MIB)));
    let refusal = bench.refused(by('a', bench.create(SECOND, "second", 30)));
    assert!(matches!(refusal, Refusal::NoSpace { available: 0, .. }));
}

#[test]
fn a_provisioner_cannot_copy_for_ever_by_withdrawing_its_resizes() {
    let mut bench = bench();
    bench.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::RESIZE_MOVES,
    });
    let mirror = bench.machine.volumes[&OWN].mirrors[0].clone();
    let old = &mirror.replicas[0];
    for attempt in 0..VolumeResize::MAX_ATTEMPTS {
        bench.ok(by('a', want(&bench, 2 * MIB)));
        let id = rid(900 + u128::from(attempt));
        let change = MirrorChange {
            add: Some(id),
            remove: Some(old.id),
            cause: Cause::Move,
        };
        bench.ok(Command::Healing(PlanChange {
            volume: OWN,
            mirror: mirror.id,
            expected: mirror.in_sync.version,
            add: Some(PlannedReplica {
                id,
                node: old.node,
                pool: old.pool.clone(),
            }),
            remove: change.remove,
            cause: change.cause,
        }));
        // A repeat is no further attempt.
        bench.ok(by('a', want(&bench, 2 * MIB)));
        bench.ok(by('a', resize(MIB)));
        bench.ok(Command::Healing(EndChange {
            volume: OWN,
            mirror: mirror.id,
            change,
        }));
        bench.ok(Command::ReplicaDeleted {
            node: old.node,
            replica: id,
        });
    }
    let refusal = bench.refused(by('a', want(&bench, 2 * MIB)));
    assert!(
        refusal.to_string().contains("3 resizes have copied"),
        "{refusal}"
    );
    bench.ok(want(&bench, 2 * MIB));
}

#[test]
fn a_requested_size_counts_against_the_quota_until_the_volume_is_deleted() {
    let mut bench = bench();
    assert!(matches!(
        bench.refused(by('a', resize(3 * MIB))),
        Refusal::NoSpace { available: MIB, .. }
    ));
    bench.ok(by('a', resize(2 * MIB)));
    let give = admin(ApiTokenRequest::Give {
        volume: VOLUME,
        name: Some("ci".into()),
    });
    for command in [by('a', bench.create(SECOND, "second", 30)), give] {
        assert!(matches!(
            bench.refused(command),
            Refusal::NoSpace { available: 0, .. }
        ));
    }
    assert!(matches!(
        bench.refused(by('a', bench.create(SECOND, "own", 30))),
        Refusal::AlreadyExists { .. }
    ));
    bench.ok(by('a', Command::DeleteVolume { volume: OWN }));
    bench.ok(by('a', bench.create(SECOND, "second", 30)));
}

#[test]
fn a_replacement_inherits_the_volumes_of_a_revoked_token() {
    let mut bench = bench();
    bench.ok(admin(ApiTokenRequest::Revoke { name: "ci".into() }));
    assert!(is_denial(bench.refused(by('a', unexport(OWN)))));
    bench.refused(create('b', ApiRole::Provisioner, false));
    bench.refused(create('b', ApiRole::Viewer, true));
    bench.ok(create('b', ApiRole::Provisioner, true));
    bench.ok(by('b', unexport(OWN)));
    assert!(is_denial(bench.refused(by('a', unexport(OWN)))));

    bench.ok(admin(ApiTokenRequest::Revoke { name: "ci".into() }));
    bench.ok(admin(ApiTokenRequest::Give {
        volume: OWN,
        name: None,
    }));
    assert_eq!(
        bench.machine.api_tokens.iter().count(),
        0,
        "a revoked token without volumes is forgotten"
    );
}

#[test]
fn limits_need_level_5_and_survive_a_new_secret() {
    let mut bench = bench();
    let forbid = admin(ApiTokenRequest::SetLimits {
        name: "ci".into(),
        limits: vec![LimitChange::MaxLock(Some(0))],
    });
    assert!(
        bench.machine.admit(&forbid).is_err(),
        "older members cannot read it"
    );
    bench.ok(by(
        'a',
        Command::RenameVolume {
            volume: OWN,
            name: "new".into(),
        },
    ));
    assert!(!String::from_utf8_lossy(&bench.machine.encode()).contains("tenancy"));
    bench.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::TENANT_LIMITS,
    });
    bench.ok(forbid);
    bench.ok(create('b', ApiRole::Provisioner, true));
    assert_eq!(
        bench
            .machine
            .api_tokens
            .iter()
            .next()
            .unwrap()
            .tenancy
            .max_lock_ms,
        Some(0)
    );
}

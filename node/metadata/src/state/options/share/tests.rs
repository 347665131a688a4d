//! Shares in the real metadata. The fixture also restores a raft snapshot after every command.

mod blank;

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::command::{LeaseVerdict, PlannedMirror};
use crate::state::api_tokens::ApiTokenCommand;
use crate::state::partners::PartnersCommand;
use crate::state::snapshots::SnapshotCommand;
use crate::state::snapshots::fixtures::{Fixture, at};
use crate::{Command, Metadata};

const PREPARED: ShareStep = ShareStep::Prepared { checked_ip: None };

fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::SHARES,
    });
    fixture
}

/// The plan for a volume that could be a share.
fn plan(fixture: &mut Fixture) -> (VolumeId, VolumeSpec, Vec<PlannedMirror>) {
    let name = format!("media-{}", fixture.volumes);
    let (volume, mut spec, mut mirrors) = fixture.plan(&name);
    spec.size = MIN_SHARE_BYTES;
    spec.options.protocol = Protocol::Nvme;
    mirrors[0].size = MIN_SHARE_BYTES;
    (volume, spec, mirrors)
}

fn creation(fixture: &mut Fixture, edit: fn(&mut VolumeSpec)) -> (VolumeId, Command) {
    let (volume, mut spec, mut mirrors) = plan(fixture);
    spec.options.share = Some(ShareOptions::default());
    edit(&mut spec);
    mirrors[0].size = spec.size;
    (
        volume,
        Command::CreateVolume {
            volume,
            spec,
            mirrors,
            unix_ms: 0,
        },
    )
}

fn create(fixture: &mut Fixture, edit: fn(&mut VolumeSpec)) -> VolumeId {
    let (volume, command) = creation(fixture, edit);
    fixture.ok(command);
    fixture.create_replicas();
    volume
}

fn sharing(is_shared: bool) -> OptionsChange {
    let mut change = OptionsChange::default();
    change.share.is_shared = Some(is_shared);
    change
}

fn set_shared(volume: VolumeId, is_shared: bool) -> Command {
    Command::ChangeOptions {
        volume,
        change: Box::new(sharing(is_shared)),
    }
}

/// Clones the snapshot `a`.
fn cloning(fixture: &mut Fixture, origin: VolumeId, options: OptionsChange) -> (VolumeId, Command) {
    let (volume, mut spec, mirrors) = plan(fixture);
    spec.options = fixture.info(origin).options.inherited();
    let command = SnapshotCommand::Clone {
        origin: at(origin, "a"),
        volume,
        spec,
        mirrors,
        unix_ms: 0,
        options,
    };
    (volume, Command::Snapshots(command))
}

fn step(fixture: &Fixture, volume: VolumeId, step: ShareStep) -> Command {
    let epoch = fixture.info(volume).session.epoch;
    Command::Partners(PartnersCommand::StepShare {
        volume,
        epoch,
        step,
    })
}

fn share(fixture: &Fixture, volume: VolumeId) -> &ShareOptions {
    fixture.info(volume).share().unwrap()
}

fn with_address(spec: &mut VolumeSpec) {
    spec.options.failover.floating_ip = "192.0.2.9/24".parse().ok();
}

#[track_caller]
fn refuses(fixture: &mut Fixture, command: Command, words: &str) {
    let refusal = fixture.refusal(command);
    assert!(refusal.contains(words), "{refusal}");
}

#[test]
fn new_share_is_blank_until_its_current_session_has_prepared_it() {
    let fixture = &mut fixture();
    let volume = create(fixture, |_| {});
    fixture.open(volume);
    let late = step(fixture, volume, PREPARED);
    fixture.open(volume);
    fixture.refusal(late);
    assert!(share(fixture, volume).is_blank);
    fixture.ok(step(fixture, volume, PREPARED));
    assert!(!share(fixture, volume).is_blank);
}

#[test]
fn library_session_clears_the_blank_mark() {
    let fixture = &mut fixture();
    let volume = create(fixture, |_| {});
    let epoch = fixture.info(volume).session.epoch;
    fixture.ok(Command::OpenSession {
        volume,
        gateway: "import@host".into(),
        take_over: false,
        verdict: LeaseVerdict {
            term: 1,
            epoch,
            ended: true,
        },
    });
    assert!(!share(fixture, volume).is_blank);
}

#[test]
fn only_a_closed_volume_changes_its_use_and_it_is_never_blank_again() {
    let fixture = &mut fixture();
    let volume = create(fixture, |_| {});
    for is_shared in [false, true] {
        fixture.open(volume);
        refuses(
            fixture,
            set_shared(volume, is_shared),
            "is open on gateway a",
        );
        fixture.close(volume);
        fixture.ok(set_shared(volume, is_shared));
        assert!(fixture.info(volume).access.restricted);
    }
    assert!(!share(fixture, volume).is_blank);
}

#[test]
fn clone_is_a_share_only_on_request_and_is_not_blank() {
    let fixture = &mut fixture();
    let origin = create(fixture, |_| {});
    fixture.take(origin, "a");
    let (plain, command) = cloning(fixture, origin, OptionsChange::default());
    fixture.ok(command);
    assert_eq!(fixture.info(plain).share(), None);
    let (shared, command) = cloning(fixture, origin, sharing(true));
    fixture.ok(command);
    assert!(!share(fixture, shared).is_blank);
    assert_ne!(share(fixture, shared).port, share(fixture, origin).port);
}

#[test]
fn raft_gives_each_share_its_own_port_whatever_the_request_says() {
    let fixture = &mut fixture();
    // The fixture's ids all start their search at the first port.
    for port in SHARE_PORTS.take(3) {
        let volume = create(fixture, |spec| {
            spec.options.share.as_mut().unwrap().port = NFS_PORT
        });
        fixture.ok(set_shared(volume, true));
        assert_eq!(share(fixture, volume).port, port);
    }
}

#[test]
fn taken_address_and_unsuitable_volume_are_refused() {
    let fixture = &mut fixture();
    create(fixture, with_address);
    let mut check = |edit: fn(&mut VolumeSpec), words: &str| {
        let (_, command) = creation(fixture, edit);
        refuses(fixture, command, words);
    };
    check(with_address, "192.0.2.9 belongs to volume media-0");
    check(|spec| spec.size /= 2, "at least 64 MiB");
    check(|spec| spec.options.protocol = Protocol::Iscsi, "nvme");
    check(|spec| spec.options.scsi.read_only = true, "writable");
}

#[test]
fn shares_need_level_6() {
    let fixture = &mut Fixture::new();
    let volume = create(fixture, |spec| spec.options.share = None);
    for command in [
        creation(fixture, |_| {}).1,
        set_shared(volume, true),
        step(fixture, volume, PREPARED),
    ] {
        refuses(fixture, command, "feature level 6");
    }
}

/// Creates a provisioner's token. The result wraps a command as that token's.
fn provisioner(fixture: &mut Fixture) -> impl Fn(Command) -> Command + use<> {
    let hash = "a".repeat(64);
    let spec = ApiTokenSpec {
        name: "ci".into(),
        role: ApiRole::Provisioner,
        quota_bytes: Some(8 * MIN_SHARE_BYTES),
        ttl_ms: None,
        replace: false,
    };
    let request = ApiTokenRequest::Create {
        spec,
        hash: hash.clone(),
        limits: Vec::new(),
    };
    fixture.ok(Command::ApiTokens(ApiTokenCommand::Change {
        request,
        unix_ms: 1,
    }));
    move |command: Command| {
        Command::ApiTokens(ApiTokenCommand::Provision {
            hash: hash.clone(),
            command: Box::new(command),
        })
    }
}

#[test]
fn provisioner_shares_only_a_blank_volume_or_the_clone_of_a_share() {
    let fixture = &mut fixture();
    let provision = provisioner(fixture);
    let (_, command) = creation(fixture, with_address);
    refuses(fixture, provision(command), "set a floating address");

    let (volume, command) = creation(fixture, |_| {});
    fixture.ok(provision(command));
    fixture.create_replicas();
    fixture.take(volume, "a");
    let (_, command) = cloning(fixture, volume, sharing(true));
    fixture.ok(provision(command));

    fixture.ok(set_shared(volume, false));
    for command in [
        set_shared(volume, true),
        cloning(fixture, volume, sharing(true)).1,
    ] {
        refuses(fixture, provision(command), "turn a block volume");
    }
}

#[test]
fn repeated_yield_swaps_the_roles_once() {
    let fixture = &mut fixture();
    let volume = create(fixture, |spec| {
        spec.export = Some("a".into());
        spec.options.failover.partner = Some("b".into());
    });
    fixture.open(volume);
    for _ in 0..2 {
        fixture.ok(step(fixture, volume, ShareStep::Yield));
        let info = fixture.info(volume);
        assert_eq!(
            (info.export.as_deref(), info.partner()),
            (Some("b"), Some("a"))
        );
    }
}

#[test]
fn owner_without_a_partner_keeps_its_share() {
    let fixture = &mut fixture();
    let volume = create(fixture, |spec| spec.export = Some("a".into()));
    fixture.open(volume);
    fixture.ok(step(fixture, volume, ShareStep::Yield));
    assert_eq!(fixture.info(volume).export.as_deref(), Some("a"));
}

#[test]
fn raft_snapshot_keeps_every_setting() {
    let fixture = &mut fixture();
    let volume = create(fixture, with_address);
    let expected = ShareOptions {
        allow: ["192.0.2.0/24", "2001:db8::/32"]
            .iter()
            .map(|it| it.parse().unwrap())
            .collect(),
        trust_root: true,
        port: SHARE_PORTS.start,
        is_blank: false,
        checked_ip: "192.0.2.9".parse().ok(),
        ..ShareOptions::default()
    };
    let mut change = Box::<OptionsChange>::default();
    change.share.allow.clone_from(&expected.allow);
    change.share.trust_root = Some(true);
    fixture.open(volume);
    fixture.ok(Command::ChangeOptions { volume, change });
    let checked_ip = expected.checked_ip;
    fixture.ok(step(fixture, volume, ShareStep::Prepared { checked_ip }));
    let restored = Metadata::decode(&fixture.bench.machine.encode()).unwrap();
    assert_eq!(restored.volumes()[&volume].share(), Some(&expected));
}

#[test]
fn neither_a_provisioner_nor_the_trash_uses_up_the_ports() {
    let fixture = &mut fixture();
    let provision = provisioner(fixture);
    let (own, command) = creation(fixture, |_| {});
    fixture.ok(provision(command));
    fixture.create_replicas();
    fixture.take(own, "a");
    // Other shares leave eight ports, of which the token may have seven.
    let mut other = fixture.info(own).clone();
    other.mirrors.clear();
    other.snapshots = Default::default();
    for port in SHARE_PORTS.skip(8) {
        other.id = VolumeId(Uuid::from_u128(port.into()));
        other.name = format!("other-{port}");
        other.options.share.as_mut().unwrap().port = port;
        fixture.bench.machine.volumes.insert(other.clone());
    }
    for _ in 1..7 {
        let (_, command) = creation(fixture, |_| {});
        fixture.bench.ok(provision(command));
    }
    for (_, command) in [
        creation(fixture, |_| {}),
        cloning(fixture, own, sharing(true)),
    ] {
        refuses(fixture, provision(command), "NFS shares, which is 7");
    }
    let (plain, command) = creation(fixture, |spec| spec.options.share = None);
    fixture.bench.ok(provision(command));

    let mut trash = vec![own, plain];
    fixture.bench.machine.retain_crowding(&mut trash);
    assert_eq!(trash, [own]);
}

#[test]
fn commands_and_state_of_level_6_keep_their_stored_form() {
    let text = include_str!("../../../../../../tests/fixtures/raft-level-6-shares.json");
    let fixture = &mut fixture();
    let (volume, ..) = plan(fixture);
    for entry in serde_json::from_str::<Vec<Value>>(text).unwrap() {
        let command: Command =
            proto_cluster::json::from_stored(entry["command"].to_string().as_bytes()).unwrap();
        if matches!(command, Command::Partners(_)) {
            fixture.open(volume);
        }
        fixture.ok(command.clone());
        match command {
            Command::CreateVolume { .. } => fixture.create_replicas(),
            Command::Partners(_) => fixture.close(volume),
            _ => {}
        }
        let share = fixture.info(volume).share();
        assert_eq!(
            json!({"level": command.needed_level(), "command": command, "share": share}),
            entry
        );
    }
}

#[test]
fn settings_of_level_7_keep_their_stored_form_and_exclude_older_gateways() {
    let text = include_str!("../../../../../../tests/fixtures/raft-level-7-shares.json");
    let entries: Vec<Value> = serde_json::from_str(text).unwrap();
    let fixture = &mut fixture();
    let volume = create(fixture, |_| {});
    let command_of = |entry: &Value| Command::ChangeOptions {
        volume,
        change: proto_cluster::json::from_stored(entry["change"].to_string().as_bytes()).unwrap(),
    };
    refuses(fixture, command_of(&entries[0]), "level 7");
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel(7),
    });
    for entry in entries {
        let command = command_of(&entry);
        fixture.ok(command.clone());
        let stored = json!({
            "level": command.needed_level(),
            "change": json!(command)["ChangeOptions"]["change"],
            "share": share(fixture, volume),
            "gateway_level": fixture.info(volume).gateway_level(),
        });
        assert_eq!(stored, entry);
    }
}

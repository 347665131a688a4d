use node_metadata::state::snapshots::fixtures::{Fixture, HOUR_MS, at};
use proto_base::catalogue::{Failure, Report};

use super::*;

/// A leader with two volumes that gateway `a` has open.
fn leader() -> (Rig, Vec<VolumeId>) {
    let mut fixture = Fixture::new();
    let volumes = vec![VOLUME, fixture.create("logs")];
    for volume in volumes.iter() {
        fixture.open(*volume);
    }
    let mut rig = Rig::of(&fixture.bench.machine);
    rig.campaign();
    rig.answer(&[MsgAppend]);
    (rig, volumes)
}

impl Rig {
    pub(super) fn hear_gateway(&mut self, software: Software) {
        let renew = Request::Renew {
            gateway: "a".into(),
            sessions: Vec::new(),
        };
        self.ask(Request::FromGateway(software, Box::new(renew)));
    }

    fn change(&mut self, change: SnapshotRequest) -> Result<Reply, Refusal> {
        let request = self.request();
        let ticket = self.ask(Request::Snapshot(request, change));
        self.answer(&[MsgAppend]);
        self.answers[&ticket].clone()
    }

    fn begin(&mut self, spec: SnapshotSpec) {
        self.hear_gateway(Software::current());
        self.change(SnapshotRequest::Create(spec)).unwrap();
    }

    fn report(&mut self, volume: VolumeId, report: Report) -> Ticket {
        let request = self.request();
        let ticket = self.ask(Request::Report {
            request,
            volume,
            epoch: Epoch(1),
            report,
        });
        self.answer(&[MsgAppend]);
        ticket
    }

    fn lead_for(&mut self, ms: u64) {
        // A silent voter would be replaced.
        let at = self.now.boot_ms + ms;
        for id in 2..=5 {
            self.core
                .contacts
                .on_message(at, id, MsgHeartbeatResponse, None);
        }
        self.tick(ms);

        self.answer(&[MsgHeartbeat, MsgAppend]);
    }
}

#[test]
fn snapshot_is_refused_until_the_owner_is_known_to_support_it() {
    let (mut rig, volumes) = leader();
    let create = SnapshotRequest::Create(SnapshotSpec::new(volumes, "a"));
    assert!(rig.change(create.clone()).unwrap_err().may_retry());
    rig.hear_gateway(Software {
        level: FeatureLevel(3),
        version: "0.3.0".into(),
    });
    assert!(
        rig.change(create.clone())
            .unwrap_err()
            .to_string()
            .contains("upgrade a")
    );
    rig.hear_gateway(Software::current());
    rig.change(create).unwrap();
    let ticket = rig.ask(Request::Catalogue(VOLUME));
    assert!(
        !rig.answers.contains_key(&ticket),
        "a quorum must confirm the leader first"
    );
    rig.answer(&[MsgHeartbeat]);
    assert!(
        matches!(&rig.answers[&ticket], Ok(Reply::Catalogue(catalogue, _)) if catalogue.named("a").is_some())
    );
}

#[test]
fn session_that_has_ended_gets_no_catalogue() {
    let (mut rig, _) = leader();
    let read = |rig: &mut Rig| {
        let ticket = rig.ask(Request::SessionCatalogue(VOLUME, Epoch(1)));
        rig.answer(&[MsgHeartbeat]);
        rig.answers[&ticket].clone()
    };
    assert!(read(&mut rig).is_ok());
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: true,
    });
    assert!(matches!(read(&mut rig), Err(Refusal::Superseded { .. })));
}

#[test]
fn report_waits_for_its_group_and_ends_with_the_snapshot() {
    let (mut rig, volumes) = leader();
    rig.begin(SnapshotSpec::new(volumes.clone(), "a"));
    let first = rig.report(volumes[0], Report::Ready { version: 1 });
    rig.lead_for(1_000);
    assert_eq!(rig.answers[&first], Ok(Reply::Waiting));
    let both = [0, 1].map(|at| rig.report(volumes[at], Report::Ready { version: 1 }));
    assert!(
        both.iter()
            .all(|ticket| matches!(rig.answers[ticket], Ok(Reply::Done(_))))
    );
    let switched = rig.report(volumes[0], Report::Switched { version: 1 });
    assert!(!rig.answers.contains_key(&switched));
    rig.report(
        volumes[1],
        Report::Failed {
            version: 1,
            cause: Failure::NoSpace,
            is_disk_error: false,
        },
    );
    assert!(matches!(
        rig.answers[&switched],
        Err(Refusal::WrongState { .. })
    ));
}

#[test]
fn disk_error_counts_as_a_timeout_below_level_5() {
    let (mut rig, volumes) = leader();
    rig.begin(SnapshotSpec::new(volumes, "a"));
    rig.report(
        VOLUME,
        Report::Failed {
            version: 1,
            cause: Failure::TimedOut,
            is_disk_error: true,
        },
    );
    let failure = rig.core.machine().volumes()[&VOLUME]
        .snapshots
        .failure
        .unwrap();
    assert_eq!(
        (failure.cause, failure.is_disk_error),
        (Failure::TimedOut, false)
    );
}

#[test]
fn leader_cancels_a_snapshot_that_stays_pending() {
    let (mut rig, volumes) = leader();
    rig.begin(SnapshotSpec::new(volumes, "a"));
    let cause = |rig: &Rig| {
        rig.core.machine().volumes()[&VOLUME]
            .snapshots
            .failure
            .map(|failure| failure.cause)
    };
    for ms in [500, PENDING_TIMEOUT_MS - 500] {
        rig.lead_for(ms);
    }
    assert_eq!(cause(&rig), None);
    rig.lead_for(500);
    assert_eq!(cause(&rig), Some(Failure::TimedOut));
}

#[test]
fn lock_runs_on_the_leaders_monotonic_clock() {
    let (mut rig, _) = leader();
    let keep_until_unix_ms = Some(rig.now.unix_ms + HOUR_MS);
    rig.begin(SnapshotSpec {
        keep_until_unix_ms,
        ..SnapshotSpec::new(vec![VOLUME], "a")
    });
    rig.report(VOLUME, Report::Sealed { version: 1 });
    rig.now.unix_ms += 100 * HOUR_MS;
    rig.lead_for(HOUR_MS - 1);
    assert_eq!(
        rig.core.machine().clock_ms(),
        HOUR_MS - 1,
        "the next leader continues from here"
    );
    assert!(
        rig.change(SnapshotRequest::Delete(vec![at(VOLUME, "a")]))
            .is_err()
    );
    rig.lead_for(1);
    rig.change(SnapshotRequest::Delete(vec![at(VOLUME, "a")]))
        .unwrap();
}

use super::*;

fn unexported() -> (Rig, VolumeId) {
    let mut rig = Rig::new(4);
    let volume = rig.create("tank", 2, 3, 3);
    rig.ok(Command::ExportVolume {
        volume,
        gateway: None,
    });
    rig.ok(Command::CloseSession {
        volume,
        epoch: Epoch(1),
        clean: true,
    });
    (rig, volume)
}

#[test]
fn an_unexported_volume_is_opened_only_while_it_needs_work() {
    let (mut rig, volume) = unexported();
    rig.rebuild_after(5);
    rig.down.insert(NodeId(1));
    rig.run(5);
    assert_eq!(rig.volume(volume).session.epoch, Epoch(1));
    rig.run(15);
    let session = rig.volume(volume).session;
    assert_eq!(
        (rig.counts(), session.epoch, session.owner()),
        (vec![0, 2, 2, 2], Epoch(2), None)
    );
}

#[test]
fn silent_session_of_an_unexported_volume_is_replaced_only_if_it_is_a_gateways() {
    for (has_library_sessions, caretaker) in [(false, None), (true, Some("g"))] {
        let mut rig = Rig::new(3);
        if has_library_sessions {
            rig.ok(Command::RaiseFeatureLevel {
                level: FeatureLevel::LIBRARY_SESSIONS,
            });
        }
        let volume = rig.create("tank", 1, 3, 3);
        rig.ok(Command::ExportVolume {
            volume,
            gateway: None,
        });
        rig.step_without_renewals(1_000);
        // A new session does not inherit the silence of the last one.
        rig.open(volume);
        for (wait_ms, caretaker) in [(12_000, None), (12_000, caretaker)] {
            rig.step_without_renewals(wait_ms);
            assert_eq!(rig.volume(volume).caretaker(), caretaker);
        }
    }
}

#[test]
fn a_maintenance_session_yields_to_every_other_use() {
    let maintained = || {
        let (mut rig, volume) = unexported();
        rig.copies_finish = false;
        rig.start(drain(1)).unwrap();
        rig.run(3);
        assert!(rig.volume(volume).is_in_maintenance());
        (rig, volume)
    };
    let reopen = |volume| HealingCommand::OpenForMaintenance {
        volume,
        gateway: "g".into(),
    };
    let (mut rig, volume) = maintained();
    rig.open(volume);
    rig.run(30);
    rig.refused(reopen(volume));
    let (mut rig, volume) = maintained();
    rig.ok(Command::ExportVolume {
        volume,
        gateway: Some("g".into()),
    });
    rig.refused(reopen(volume));
    assert!(matches!(
        rig.apply(Command::DeleteVolume { volume }),
        Answer::Refused(Refusal::InUse { .. })
    ));
    let (mut rig, volume) = maintained();
    rig.ok(Command::DeleteVolume { volume });
    rig.refused(reopen(volume));
}

#[test]
fn volumes_are_scrubbed_one_at_a_time_when_they_are_due() {
    let (mut rig, first) = unexported();
    rig.run(1);
    let second = rig.create("vat", 1, 3, 3);
    let running =
        |rig: &Rig| [first, second].map(|volume| rig.volume(volume).healing.scrub.is_some());
    rig.now_ms = HealingSettings::SCRUB_EVERY_MS - 2_000;
    rig.run(1);
    assert_eq!(running(&rig), [false, false]);
    rig.run(5);
    assert_eq!(running(&rig), [true, false]);
    let info = rig.volume(first);
    let scrub = Scrub {
        finished_unix_ms: Some(rig.now_ms),
        ..info.healing.scrub.unwrap()
    };
    rig.heal(HealingCommand::RecordScrub {
        volume: first,
        epoch: info.session.epoch,
        scrub,
    });
    rig.run(3);
    assert_eq!(
        (running(&rig), rig.volume(first).healing.last_scrub),
        ([false, true], Some(scrub))
    );
    rig.heal(HealingCommand::Configure(SettingsUpdate {
        scrub_every_ms: Some(0),
        ..SettingsUpdate::default()
    }));
    rig.run(1);
    assert_eq!(running(&rig), [false, false]);
}

#[test]
fn a_volume_that_was_scrubbed_while_the_clock_was_ahead_is_scrubbed_again_once() {
    let mut rig = Rig::new(3);
    let volume = rig.create("tank", 1, 3, 3);
    let mut scrub_starts_after = |finished_unix_ms| {
        let scrub = Scrub {
            finished_unix_ms: Some(finished_unix_ms),
            ..Scrub::default()
        };
        rig.heal(HealingCommand::RecordScrub {
            volume,
            epoch: Epoch(1),
            scrub,
        });
        rig.run(3);
        rig.volume(volume).healing.scrub.is_some()
    };
    assert!(scrub_starts_after(365 * 86_400_000));
    assert!(!scrub_starts_after(3_000));
}

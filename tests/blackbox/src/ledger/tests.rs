use super::*;

const VICTIM: Machine = Machine(0);

fn everything() -> Machines {
    Machines::first(3) | GATEWAY
}

/// A healthy cluster of three nodes, with write 1 in blocks 0 and 1.
fn healthy() -> Ledger {
    let mut ledger = Ledger::new(Machines::first(3));
    ledger.booted(everything());
    commit(&mut ledger, 0..2);
    ledger.healthy();
    ledger
}

/// The same after the victim has been left alone.
fn alone() -> Ledger {
    let mut ledger = healthy();
    ledger.stopped(Machines::first(3) - VICTIM, true);
    ledger
}

/// Returns a time at which a disk stored the write.
fn commit(ledger: &mut Ledger, blocks: Range<u64>) -> Instant {
    let number = ledger.write_sent(blocks, false);
    let stored = Instant::now();
    ledger.acknowledged(number);
    ledger.durable(number);
    std::thread::sleep(std::time::Duration::from_millis(1));
    stored
}

/// Stops the machines, and damages the victim's page that was written at that time.
fn damage(ledger: &mut Ledger, machines: Machines, after_power_cut: bool, written: Instant) {
    ledger.stopped(machines, after_power_cut);
    let fault = Fault::Pages {
        pool: vec![Some(written)],
        state: Vec::new(),
        after_power_cut,
    };
    ledger.damaged(VICTIM, fault);
}

fn accepts(ledger: &mut Ledger, block: u64, content: Content) -> bool {
    ledger
        .read(block, [content; SECTORS_PER_BLOCK], true)
        .is_ok()
}

#[test]
fn an_unflushed_write_may_be_lost_but_not_return() {
    let mut ledger = healthy();
    let number = ledger.write_sent(0..1, false);
    ledger.acknowledged(number);
    assert!(!accepts(&mut ledger, 0, Content::Write(1)));
    ledger.stopped(everything(), true);
    ledger.booted(everything());
    assert!(!accepts(&mut ledger, 0, Content::Zeroes));
    assert!(accepts(&mut ledger, 0, Content::Write(1)));
    assert!(!accepts(&mut ledger, 0, Content::Write(2)));
}

#[test]
fn a_reachable_intact_copy_leaves_no_excuse() {
    let mut ledger = healthy();
    let stored = commit(&mut ledger, 0..1);
    damage(&mut ledger, everything(), true, stored);
    ledger.booted(Machines::first(2) | GATEWAY);
    assert!(!accepts(&mut ledger, 0, Content::Write(1)));
    assert!(!accepts(&mut ledger, 0, Content::Garbage));
    assert!(!ledger.excuse_failure(0));
}

#[test]
fn a_lone_survivor_may_lose_only_the_write_whose_page_was_damaged() {
    let mut ledger = healthy();
    let stored = commit(&mut ledger, 0..1);
    damage(&mut ledger, everything(), true, stored);
    ledger.booted(Machines::from(VICTIM) | GATEWAY);
    assert!(accepts(&mut ledger, 0, Content::Write(1)));
    assert!(!accepts(&mut ledger, 1, Content::Zeroes));
    assert_eq!(ledger.excuses, [(Excuse::LoneSurvivor, 1)].into());
}

#[test]
fn a_lone_survivor_has_no_excuse_under_a_running_gateway() {
    let mut ledger = healthy();
    let stored = commit(&mut ledger, 0..1);
    damage(&mut ledger, Machines::first(3), true, stored);
    ledger.booted(VICTIM.into());
    assert!(!accepts(&mut ledger, 0, Content::Write(1)));
}

#[test]
fn the_only_copy_may_be_older_only_if_nothing_proves_the_write() {
    // Each case has a power cut or not, a lost gateway or not, and a later write or not.
    for case in 0..8 {
        let (power_cut, gateway_lost, last) = (case & 1 != 0, case & 2 != 0, case & 4 != 0);
        let mut ledger = alone();
        let stored = commit(&mut ledger, 0..1);
        if !last {
            commit(&mut ledger, 5..6);
        }
        let machines = if gateway_lost {
            everything()
        } else {
            VICTIM.into()
        };
        damage(&mut ledger, machines, power_cut, stored);
        ledger.booted(everything());
        assert_eq!(
            accepts(&mut ledger, 0, Content::Write(1)),
            power_cut && last
        );
        assert!(ledger.excuse_failure(0));
        assert!(!ledger.excuse_failure(1));
    }
}

#[test]
fn a_damaged_page_excuses_one_block_that_was_being_written() {
    let mut ledger = healthy();
    ledger.write_sent(1..3, false);
    damage(&mut ledger, everything(), true, Instant::now());
    ledger.booted(everything());
    assert!(!accepts(&mut ledger, 0, Content::Garbage));
    assert!(accepts(&mut ledger, 1, Content::Garbage));
    assert!(!accepts(&mut ledger, 2, Content::Garbage));
}

#[test]
fn the_last_write_of_the_only_copy_may_look_torn_unless_a_gateway_or_a_later_write_proves_it() {
    for content in [Content::Garbage, Content::Zeroes] {
        for (gateway_lost, last) in [(true, true), (true, false), (false, true)] {
            let mut ledger = alone();
            let stored = commit(&mut ledger, 0..2);
            if !last {
                commit(&mut ledger, 5..6);
            }
            let machines = if gateway_lost {
                everything()
            } else {
                VICTIM.into()
            };
            damage(&mut ledger, machines, true, stored);
            ledger.booted(everything());
            assert_eq!(accepts(&mut ledger, 0, content), gateway_lost && last);
            assert!(!accepts(&mut ledger, 1, content));
        }
    }
}

#[test]
fn a_forgotten_absence_is_excused_only_until_a_holder_returns() {
    for (booted, excused) in [
        (Machines::first(3) - Machine(1), true),
        (everything(), false),
    ] {
        let mut ledger = Ledger::new(Machines::first(3) - VICTIM);
        ledger.booted(everything());
        ledger.healthy();
        ledger.stopped(Machine(2).into(), true);
        let stored = commit(&mut ledger, 0..1);
        ledger.stopped(everything(), true);
        ledger.damaged(VICTIM, Fault::DroppedFlushes(stored));
        ledger.booted(booted);
        assert_eq!(accepts(&mut ledger, 0, Content::Zeroes), excused);
    }
}

#[test]
fn a_flush_repairs_no_copy_that_was_damaged_after_its_write() {
    let mut ledger = alone();
    let earlier = ledger.write_sent(0..1, false);
    ledger.acknowledged(earlier);
    damage(&mut ledger, VICTIM.into(), true, Instant::now());
    ledger.booted(everything());
    ledger.durable(earlier);
    assert!(ledger.excuse_failure(0));
    commit(&mut ledger, 0..1);
    assert!(!ledger.excuse_failure(0));
}

#[test]
fn a_write_with_a_stale_node_forfeits_what_a_forgetful_holder_has_lost() {
    for (forgets_absence, writes) in [(true, true), (true, false), (false, true)] {
        let mut ledger = healthy();
        ledger.stopped(Machine(1).into(), true);
        let stored = commit(&mut ledger, 0..1);
        if forgets_absence {
            ledger.stopped(everything(), true);
            ledger.damaged(VICTIM, Fault::DroppedFlushes(stored));
        } else {
            damage(&mut ledger, everything(), true, stored);
        }
        ledger.booted(everything() - Machine(2));
        if writes {
            commit(&mut ledger, 5..6);
        }
        ledger.booted(everything());
        assert_eq!(
            accepts(&mut ledger, 0, Content::Write(1)),
            forgets_absence && writes
        );
    }
}

#[test]
fn a_cached_write_may_be_lost_under_a_gateway_only_with_the_dropped_flush_of_its_only_copy() {
    for (is_alone, is_dropped) in [(true, true), (true, false), (false, true)] {
        let mut ledger = if is_alone { alone() } else { healthy() };
        let before = Instant::now();
        let number = ledger.write_sent(0..1, false);
        ledger.acknowledged(number);
        std::thread::sleep(std::time::Duration::from_millis(1));
        let since = if is_dropped { before } else { Instant::now() };
        ledger.stopped(Machines::first(3), true);
        ledger.damaged(VICTIM, Fault::DroppedFlushes(since));
        std::thread::sleep(std::time::Duration::from_millis(1));
        ledger.booted(VICTIM.into());
        ledger.durable(number);
        assert_eq!(
            accepts(&mut ledger, 0, Content::Write(1)),
            is_alone && is_dropped
        );
    }
}

//! Converting each older layout to layout 7.

use super::super::*;
use super::rig::*;

#[test]
fn a_power_cut_at_any_step_of_a_conversion_under_writes_keeps_flushed_data() {
    for format in [V4, V5] {
        let cut_after = |steps: u64| {
            let mut rng = Rng::with_seed(steps);
            let mut rig = Rig::create_as(format, Create::Clean);
            rig.attach(1, 1);
            rig.done(write(0, 200, 1));
            rig.flush(1);
            rig.core.convert_to_layout_7();
            for step in 0..steps {
                if step % 4 == 0 && rig.core.conversion_state() != ConversionState::Done {
                    rig.send(write(100 + step / 4, 1, 2));
                }
                if !rig.queue.is_empty() {
                    rig.end_one(0);
                }
            }
            let is_done = rig.core.conversion_state() == ConversionState::Done;
            let has_ended = is_done && rig.queue.is_empty();
            rig.power_cut(&mut rng);
            assert!(!rig.attach(2, 1).rebuilt, "step {steps}");
            assert!(!is_done || rig.core.layout_version() == 7, "step {steps}");
            rig.convert();
            rig.done(write(0, 1, 3));
            rig.flush(1);
            rig.power_cut(&mut rng);
            assert!(!rig.attach(3, 1).rebuilt, "step {steps}");
            assert_eq!(rig.bytes(0, 1), Ok(pattern(0, 1, 3)), "step {steps}");
            assert_eq!(rig.bytes(1, 99), Ok(pattern(1, 99, 1)), "step {steps}");
            has_ended
        };
        assert!((0..200).any(cut_after), "the conversion of {format:?} ends");
    }
}

#[test]
fn the_state_tells_a_failed_conversion_from_an_impossible_one() {
    let mut rig = Rig::create_as(V4, Create::Clean);
    assert_eq!(rig.core.conversion_state(), ConversionState::NotStarted);
    rig.fail = Box::new(|_| Some(DiskError::NoSpace));
    rig.core.convert_to_layout_7();
    rig.step(Input::Tick);
    assert_eq!(rig.core.conversion_state(), ConversionState::Running);
    rig.run();
    assert_eq!(rig.core.conversion_state(), ConversionState::Postponed);

    let mut rig = Rig::create(Create::Clean);
    rig.core.convert_to_layout_7();
    rig.step(Input::Tick);
    assert!(rig.queue.is_empty());
    assert_eq!(rig.core.conversion_state(), ConversionState::Impossible);
}

//! Each planted fault is found in a small configuration, by the intended property.

use model::check::names::*;
use model::{Config, Mutant, config, each, expected, run};

#[test]
fn every_planted_fault_violates_the_intended_property() {
    each(Mutant::ALL, |mutant| {
        let (name, properties) = expected(*mutant);
        let config = Config {
            mutant: Some(*mutant),
            ..config(name).expect("a configuration")
        };
        let outcome = run(&config, None);
        let found: Vec<_> = outcome
            .broken
            .iter()
            .map(|(property, _)| *property)
            .collect();
        println!(
            "{mutant:?} in {name}: {} states, {:?}: {found:?}",
            outcome.states, outcome.time
        );
        // A write missing from an in-sync replica is also missing from its disk, and either
        // property may fail first.
        let lost = properties
            .iter()
            .any(|p| [MEMBERS, FLUSHED, LAST].contains(p));
        let meant = |p: &&str| properties.contains(p) || lost && *p == KEPT;
        assert!(found.iter().any(meant), "{mutant:?} in {name}: {found:?}");
    });
}

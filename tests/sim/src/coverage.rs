//! Which pairs of features and faults have occurred in one run. Faults hide where two of them never
//! meet.

use std::collections::{BTreeMap, BTreeSet};

use super::faults::Fault;
use super::features::Feature;
use super::pair::{AUTOMATIC_SWAP, PairFault};
use super::relay::RELAY_FAULTS;
use super::world::World;

/// The names of two features or faults, in alphabetical order.
pub type NamePair = (&'static str, &'static str);

/// The number of runs in which each possible pair has occurred.
#[derive(Clone, Debug)]
pub struct Coverage {
    runs: BTreeMap<NamePair, u64>,
}

/// Every feature and every fault.
fn names() -> BTreeSet<&'static str> {
    let faults = Fault::ALL
        .into_iter()
        .chain(Fault::RARE)
        .chain(Fault::OUTAGES)
        .chain([Fault::MetadataErrors]);
    let faults = faults.map(Fault::name);
    let features = Feature::TABLE.map(|(_, name, _)| name);
    faults
        .chain(PairFault::ALL.map(PairFault::name))
        .chain([AUTOMATIC_SWAP])
        .chain(RELAY_FAULTS)
        .chain(features)
        .collect()
}

fn pairs_of(names: &BTreeSet<&'static str>) -> Vec<NamePair> {
    names
        .iter()
        .flat_map(|a| names.iter().filter(move |b| a < *b).map(move |b| (*a, *b)))
        .collect()
}

/// The product excludes two combinations: a remote gateway has no partner, and does not offer
/// NVMe/TCP.
fn is_possible((a, b): NamePair) -> bool {
    let is = |name, feature| {
        Feature::TABLE
            .iter()
            .any(|row| (row.0, row.1) == (feature, name))
    };
    let needs_partner = |name| {
        is(name, Feature::TwoGateways)
            || name == AUTOMATIC_SWAP
            || PairFault::ALL.map(PairFault::name).contains(&name)
    };
    ![(a, b), (b, a)]
        .into_iter()
        .any(|(x, y)| is(x, Feature::RemoteGateway) && (needs_partner(y) || is(y, Feature::Nvme)))
}

impl Default for Coverage {
    fn default() -> Self {
        let possible = pairs_of(&names())
            .into_iter()
            .filter(|pair| is_possible(*pair));
        Self {
            runs: possible.map(|pair| (pair, 0)).collect(),
        }
    }
}

impl Coverage {
    /// From this many seeds on, every possible pair is expected to occur.
    pub const LONG_RUN: u64 = 3_000;

    /// Adds what occurred in one run.
    pub fn add(&mut self, occurred: &BTreeSet<&'static str>) {
        for pair in pairs_of(occurred) {
            self.runs.entry(pair).and_modify(|runs| *runs += 1);
        }
    }

    /// Every possible pair with its number of runs, the rarest first.
    pub fn pairs(&self) -> Vec<(NamePair, u64)> {
        let mut pairs: Vec<_> = self
            .runs
            .iter()
            .map(|(pair, runs)| (*pair, *runs))
            .collect();
        pairs.sort_by_key(|(_, runs)| *runs);
        pairs
    }

    /// The possible pairs that have not occurred.
    pub fn missing(&self) -> Vec<NamePair> {
        self.runs
            .iter()
            .filter(|(_, runs)| **runs == 0)
            .map(|(pair, _)| *pair)
            .collect()
    }
}

impl World {
    /// The names of the features that the run has used and of the faults that it has injected.
    pub(super) fn occurred(&self) -> BTreeSet<&'static str> {
        let features = Feature::TABLE
            .into_iter()
            .filter(|(feature, ..)| feature.has_occurred(self));
        features
            .map(|(_, name, _)| name)
            .chain(self.counters.faults.keys().copied())
            .collect()
    }
}

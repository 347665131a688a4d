//! Plans that repeat one kind of outage, and sweep the damage over the pages or the flushes.

use std::time::Duration;

use fastrand::Rng;

use super::{
    Aim, Damage, Files, Harm, LARGE_MIB, LONG_PROBE, Outage, Pattern, Plan, SMALL_MIB, Sabotage,
    Shape, Step, load, stop,
};
use crate::machines::{GATEWAY, Machine, Machines};

const VICTIM: Machine = Machine(0);

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Steered {
    /// The power fails after a commit, and one of two replicas has a flipped bit in its last pages
    LastPages,
    /// The only current replica stops cleanly after scattered writes, and a bit flips
    OnlyCopyStopped,
    /// After a clean stop, a damaged node boots first and takes writes
    DamagedBootsFirst,
    /// One disk drops its last flushes, and another server boots late
    DroppedFlush,
    /// The only current replica loses power, and a bit flips in a page of an earlier commit
    OnlyCopyCut,
    /// Servers leave, and a witness's disk drops the syncs that recorded their absence
    VoterForgets,
    /// Sabotage: all disks ignore flushes
    IgnoredFlushes,
    /// Sabotage: the host's data rots on all disks
    RottenData,
}

impl Steered {
    pub(super) fn plan(self, drawn: Shape, rounds: usize, rng: &mut Rng) -> Plan {
        let mut shape = Shape {
            replicas: 3,
            witnesses: 2,
            size_mib: SMALL_MIB,
            encrypted: false,
            snapshots: false,
            ..drawn
        };
        match self {
            Self::LastPages => (shape.replicas, shape.witnesses) = (2, 0),
            Self::OnlyCopyStopped => (shape.size_mib, shape.write_cache) = (LARGE_MIB, true),
            Self::DroppedFlush | Self::IgnoredFlushes | Self::RottenData => shape.witnesses = 0,
            Self::VoterForgets if drawn.witnesses == 0 => {
                (shape.replicas, shape.witnesses) = (2, 0)
            }
            Self::DamagedBootsFirst | Self::OnlyCopyCut | Self::VoterForgets => {}
        }
        let first = rng.usize(..1000);
        let mut steps = Vec::new();
        for sweep in first..first + rounds {
            steps.extend(self.round(shape, sweep));
            steps.push(Step::Recover);
        }
        Plan { shape, steps }
    }

    fn round(self, shape: Shape, sweep: usize) -> Vec<Step> {
        let all = shape.machines();
        let others = shape.storage() - VICTIM;
        let flip = |aim| {
            Some((
                VICTIM,
                Damage::Pages(Files::Pool, vec![(aim, Harm::FlipBit)]),
            ))
        };
        let commits = |count| load(Pattern::Commits, count, 1);
        let idle = |seconds| Step::Idle(Duration::from_secs(seconds));
        let probe = |reads, writes| Step::Probe {
            limit: LONG_PROBE,
            reads,
            writes,
        };
        match self {
            Self::LastPages => vec![
                commits(6),
                Step::Flush,
                stop(all, Outage::PowerCut, flip(Aim::Recent(sweep % 4))),
                Step::Boot(all),
            ],
            Self::OnlyCopyStopped => vec![
                load(Pattern::Scattered, 120, 8),
                Step::Flush,
                idle(3),
                commits(1),
                Step::Flush,
                stop(others, Outage::PowerCut, None),
                commits(1),
                Step::Flush,
                idle(6),
                load(Pattern::Large, 2, 1),
                Step::Flush,
                stop(
                    all - others,
                    Outage::CleanStop,
                    flip(Aim::Recent(sweep % 8)),
                ),
                Step::Boot(all),
            ],
            Self::DamagedBootsFirst => vec![
                stop(all, Outage::CleanStop, flip(Aim::FromEnd(sweep % 6))),
                Step::Boot(all - others),
                probe(false, 2),
                idle(2),
                Step::Boot(others),
                Step::Resync,
            ],
            Self::DroppedFlush => {
                let late = Machines::from(Machine(2));
                let damage = Damage::DropFlushes(1 + sweep % 4);
                vec![
                    commits(20),
                    Step::Flush,
                    stop(all, Outage::PowerCut, Some((VICTIM, damage))),
                    Step::Boot(all - late),
                    probe(true, 0),
                    Step::Boot(late),
                ]
            }
            Self::OnlyCopyCut => vec![
                stop(others, Outage::PowerCut, None),
                commits(12),
                Step::Flush,
                stop(
                    all - others,
                    Outage::PowerCut,
                    flip(Aim::Recent(6 + sweep % 8)),
                ),
                Step::Boot(all),
            ],
            Self::VoterForgets => {
                let (stale, witness) = (others, Machine(shape.replicas));
                let late = shape.voters() - stale - witness;
                let mut cut = all - stale;
                if sweep.is_multiple_of(3) {
                    cut = cut - GATEWAY;
                }
                let departure = [Outage::CleanStop, Outage::PowerCut][sweep / 2 % 2];
                let damage = Damage::DropFlushes(4 + sweep % 13);
                vec![
                    stop(stale, departure, None),
                    commits(6),
                    Step::Flush,
                    stop(cut, Outage::PowerCut, Some((witness, damage))),
                    Step::Boot((cut | stale) - late),
                    // A long absence lets the stale replicas go on.
                    if sweep.is_multiple_of(5) {
                        probe(true, 2)
                    } else {
                        idle(2)
                    },
                    Step::Boot(late),
                ]
            }
            Self::IgnoredFlushes => vec![
                Step::Sabotage(Sabotage::IgnoreFlushes),
                commits(6),
                Step::Flush,
                stop(all, Outage::PowerCut, None),
                Step::Boot(all),
            ],
            Self::RottenData => vec![
                stop(all, Outage::CleanStop, None),
                Step::Sabotage(Sabotage::RotHostData),
                Step::Boot(all),
            ],
        }
    }
}

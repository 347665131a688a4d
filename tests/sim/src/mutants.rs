//! Mutation testing of the simulator. Each fault in `proto::mutant` is enabled in turn, and seeds
//! run until one of its expected checkers detects it.
//!
//! A seed that fails another check is recorded and skipped. A seed that also fails without the
//! planted fault has found a real one, and fails the whole run. The seeds are ordinary ones, except
//! that some mutants require certain injected faults, and a few use a scripted scenario.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use proto::mutant::{self, Mutant};

use super::checker::Checker;
use super::control::LogDamage;
use super::damage::GatewayFate;
use super::damaged_metadata::{Boot, Change, Harm};
use super::disk::PageDamage;
use super::faults::Fault;
use super::outages::Stop;
use super::pair::{self, Outage};
use super::relay::RelaySetup;
use super::run::{Failure, run_scenario, run_seed};
use super::setup::Setup;
use super::world::{MS, World};
use super::write_log::Moment;

/// How to detect one mutant.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The checkers for the rule that the mutant breaks. One of them must detect it.
    pub meant: &'static [Checker],
    /// Fault classes that the run must inject, in addition to those that the seed selects.
    pub wants: &'static [Fault],
    /// Inject only the faults in `wants`.
    pub only: bool,
    /// Inject faults at a high rate.
    pub often: bool,
    /// The volume grows.
    pub resizes: bool,
    /// A scripted scenario to run instead, for mutants that random faults almost never expose.
    pub story: Option<fn(&mut World)>,
    /// The scenario runs on three hosts without witnesses.
    pub three_hosts: bool,
    /// The volume's `min-in-sync` on those hosts.
    pub min_in_sync: usize,
    /// Members join and leave.
    pub churn: bool,
    /// Gateway 0 is remote.
    pub remote: bool,
    /// Replicas move.
    pub moves: bool,
    /// Inject one fault at a time.
    pub single: bool,
    /// The operator takes snapshots. Otherwise no seed does, so that the first seeds of other
    /// faults keep their events.
    pub snapshots: bool,
    /// Every replica has layout 7, and treats all writes as scattered.
    pub scattered: bool,
    /// Every replica has layout 7.
    pub layout_7: bool,
}

impl Plan {
    fn new(meant: &'static [Checker]) -> Self {
        Self {
            meant,
            wants: &[],
            only: false,
            often: false,
            story: None,
            three_hosts: false,
            min_in_sync: 1,
            churn: false,
            moves: false,
            single: false,
            remote: false,
            resizes: false,
            snapshots: false,
            scattered: false,
            layout_7: false,
        }
    }
    fn churn(self) -> Self {
        Self {
            churn: true,
            ..self
        }
    }
    fn remote(self) -> Self {
        Self {
            remote: true,
            ..self
        }
    }
    fn moves(self) -> Self {
        Self {
            moves: true,
            ..self
        }
    }
    fn single(self) -> Self {
        Self {
            single: true,
            ..self
        }
    }
    fn wants(self, wants: &'static [Fault]) -> Self {
        Self { wants, ..self }
    }
    fn only(self, wants: &'static [Fault]) -> Self {
        Self {
            wants,
            only: true,
            ..self
        }
    }
    fn resizes(self) -> Self {
        Self {
            resizes: true,
            ..self
        }
    }
    fn snapshots(self) -> Self {
        Self {
            snapshots: true,
            ..self
        }
    }
    fn scattered(self, story: fn(&mut World)) -> Self {
        Self {
            scattered: true,
            ..self.scripted(story)
        }
    }
    fn in_layout_7(self, story: fn(&mut World)) -> Self {
        Self {
            layout_7: true,
            ..self.scripted(story)
        }
    }
    fn often(self) -> Self {
        Self {
            often: true,
            ..self
        }
    }
    fn partition(self, story: fn(&mut World)) -> Self {
        Self {
            three_hosts: true,
            ..self.scripted(story)
        }
    }
    fn scripted(self, story: fn(&mut World)) -> Self {
        Self {
            story: Some(story),
            ..self
        }
    }
}

/// The plan for detecting a mutant.
pub fn plan(mutant: Mutant) -> Plan {
    use Checker::*;
    use Fault::*;
    use PageDamage::Flip;
    /// The checkers that detect diverged replicas, on their disks or through reads.
    const DIFFER: &[Checker] = &[Register, CleanMeansEqual, Acknowledged, Entered];
    /// The checkers that detect the loss of a durable write.
    const LOST: &[Checker] = &[Register, Durable, Acknowledged, Medium, InventedData];
    /// The checkers that detect that an older copy has won, in a read or on a disk.
    const OLDER: &[Checker] = &[Register, Entered, Durable];
    /// The checkers that detect wrong contents of a snapshot.
    const FROZEN: &[Checker] = &[SnapshotChanged, SnapshotMoment, Sealed, CleanMeansEqual];
    let plan = Plan::new;
    let layered = |meant| plan(meant).snapshots();
    match mutant {
        Mutant::SkipAttachCheck => plan(&[Fenced]),
        Mutant::SkipCopyCheck => {
            plan(&[Fenced]).scripted(World::deliver_copy_after_its_source_is_lost)
        }
        Mutant::AttachWithoutDrain => plan(&[Drained]).only(&[SlowDisk, Reset, TakeOver]).often(),
        Mutant::EpochNotStored => plan(&[Fenced]),
        Mutant::EpochReused => plan(&[Epochs]),
        Mutant::AckBeforeCommit => plan(&[Acknowledged]),
        Mutant::IgnoreDoubt => plan(&[Acknowledged])
            .only(&[Reset, SyncFails, CutControl])
            .often(),
        Mutant::RefusalCountsAsDone => plan(&[Acknowledged]).wants(&[WriteErrors]),
        Mutant::SetKeepsVersion => plan(&[SetVersions]),
        Mutant::StaleSetChange => plan(&[SetVersions]).wants(&[TakeOver, Reset]),
        Mutant::RemovedUnflushed => plan(&[Durable])
            .only(&[KillNode, PowerCut, Reset, SlowDisk])
            .often(),
        Mutant::TooFewMembers => plan(&[Acknowledged]),
        Mutant::ForgottenRead => plan(&[Waits]).only(&[Reset, StopNode]),
        Mutant::RedefinedInVersion => plan(&[SetVersions]).moves(),
        Mutant::RetiredEarly | Mutant::FreedWhileDefined => {
            plan(&[Redundancy]).wants(&[KillNode]).moves()
        }
        Mutant::RemovedStillCounts => plan(&[DirtyLeft]).only(&[Reset]).moves(),
        Mutant::AddedClean => plan(&[CleanMeansEqual]).only(&[Close]).moves(),
        Mutant::LinkNeverExpires => plan(&[Ghost]).scripted(World::fail_each_gateway),
        Mutant::SilentInitiatorKept => plan(&[Ghost, Repeated]).scripted(World::fail_each_gateway),
        Mutant::SessionOutlivesLink | Mutant::CompareRepeated => {
            plan(&[Forwarded]).scripted(World::fail_each_gateway)
        }
        Mutant::UnconfirmedOverwritten | Mutant::OverwrittenRepeated => {
            plan(&[Repeated]).scripted(World::fail_each_gateway)
        }
        Mutant::RestartedNodesBelieved => plan(&[Replay])
            .scripted(|world| world.cut_power_under_two_gateways(Outage::OwnerReconnectsLate)),
        Mutant::NewLeaderBelieved => plan(&[Replay])
            .scripted(|world| world.cut_power_under_two_gateways(Outage::LeaderMissesOwner)),
        Mutant::CutOffOwnerReplaced => plan(&[Replay])
            .scripted(|world| world.cut_power_under_two_gateways(Outage::OwnerCutOff)),
        Mutant::ControllerOutlivesEpoch => {
            plan(&[Ghost]).scripted(World::deliver_nvme_writes_to_a_returned_owner)
        }
        Mutant::EarlierControllerKept => {
            plan(&[Ghost]).scripted(World::reconnect_with_nvme_writes_in_the_network)
        }
        Mutant::LoginBeforeDrain => {
            plan(&[Reconnected]).scripted(World::reconnect_with_nvme_writes_in_the_device)
        }
        Mutant::BothPathsOptimised => {
            plan(&[Ghost]).scripted(World::lose_one_of_two_nvme_paths_to_the_owner)
        }
        Mutant::ReplyAfterLease => plan(&[ReplyUnderLease]),
        Mutant::RefusalUnconfirmed => plan(&[ReplyUnderLease])
            .scripted(|world| world.expire_the_lease_under_a_fenced_host(true)),
        Mutant::GrantNotNoted => plan(&[Leases]).wants(&[StopGateway]),
        Mutant::NewLeaderForgets => plan(&[Leases]).wants(&[StopGateway]),
        Mutant::TakeOverInLease => plan(&[Register]).only(&[IsolateOwner]),
        Mutant::LossReportedInLease => {
            plan(&[Register]).scripted(World::resume_owner_after_its_write_is_lost)
        }
        Mutant::ReadBeforeRemoval => {
            plan(&[Register]).scripted(World::read_without_partial_write_of_dead_owner)
        }
        Mutant::ServedWithoutOne => {
            plan(&[Register]).scripted(World::read_write_that_an_unevicted_replica_lacks)
        }
        Mutant::RemoteLeaseCutShort => plan(&[Register])
            .remote()
            .scripted(World::take_over_from_a_reader),
        Mutant::ReadAheadKeepsOldData => plan(&[Register])
            .remote()
            .scripted(World::overwrite_cached_block),
        Mutant::ReadJoining => plan(&[Register]),
        Mutant::WritesShareLocks => plan(DIFFER),
        Mutant::UnlockEarly => plan(DIFFER).only(&[Reset, SlowDisk]).often(),
        Mutant::EqualiseWithoutLock => plan(DIFFER),
        Mutant::AbortAtOnce => plan(&[Answered]),
        Mutant::ReleasedTwice => plan(&[Assertion]),
        Mutant::DirtyWithoutSync => plan(&[DirtyFirst]),
        Mutant::CleanAsBoolean => plan(&[CleanMeansEqual, DirtyFirst])
            .only(&[Close, SlowDisk, Reset])
            .often(),
        Mutant::CleanWithoutAll => plan(&[CleanMeansEqual]),
        Mutant::CleanUnsettled => {
            plan(&[CleanMeansEqual]).scripted(World::clear_dirty_bits_during_reconciliation)
        }
        Mutant::ClearUnannounced => plan(DIFFER).only(&[RollBack, Close]),
        Mutant::TrustOldImage => plan(DIFFER).only(&[RollBack, Close]),
        Mutant::EqualisedStaysDirty => plan(&[DirtyLeft]),
        Mutant::CompareSums => plan(DIFFER).wants(&[PowerCut]),
        Mutant::ListBeforeBarrier => plan(&[Entered]).scripted(World::join_with_write_in_flight),
        Mutant::JoinBeforeItCounts => {
            plan(&[Entered]).scripted(|world| world.join_under_writes(false))
        }
        Mutant::JoinWithoutFlush => {
            plan(&[Entered]).scripted(|world| world.join_under_writes(true))
        }
        Mutant::AbsenceForgotten => plan(DIFFER),
        Mutant::LossUnseen => plan(DIFFER).scripted(World::return_rolled_back),
        Mutant::OnlyMissedBlocksCompared => plan(DIFFER).scripted(miss_a_write_beside_lost_ones),
        Mutant::JoinIgnoresItsOwn => plan(DIFFER).only(&[LoseFiles, Close]),
        Mutant::KeepTargetOfLateCopy => {
            plan(DIFFER).scripted(World::deliver_copy_after_its_source_is_lost)
        }
        Mutant::ServeUnsettled => plan(&[Register, Medium])
            .only(&[TakeOver, PowerCut, KillGateway])
            .often(),
        Mutant::KeepRestarted => plan(&[Register, Medium])
            .only(&[PowerCut, KillGateway, TakeOver])
            .often(),
        Mutant::GoOnWithRestarted | Mutant::LoneSurvivorHurries => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::SmallOverwrite, Harm::LoggedData, Boot::DamagedFirst);
        }),
        Mutant::CleanStopLosesCache => {
            plan(&[Waits]).in_layout_7(|w| w.write_under_a_damaged_map_page(Flip))
        }
        Mutant::UnreconciledStopTrusted => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::LoneOverwrite, Harm::DropFlush, Boot::DamagedTwice);
        }),
        Mutant::StampsIgnored | Mutant::LoggedWriteUnstamped => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::SmallOverwrite, Harm::DropFlush, Boot::TwoSurvivors);
        }),
        Mutant::UnloggedWriteUnstamped => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::Discard, Harm::DropFlush, Boot::TwoSurvivors);
        }),
        Mutant::VersionUnstamped => layered(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::Version, Harm::DropFlush, Boot::TwoSurvivors);
        }),
        Mutant::StampedBehindGap => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::SmallOverwrite, Harm::LoggedData, Boot::TwoSurvivors);
        }),
        Mutant::ReplayedOverNewer => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::BuriedRewrite, Harm::LoggedData, Boot::TwoSurvivors);
        }),
        Mutant::UndoneWriteKeepsStamp => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(
                Change::StoredRewrite,
                Harm::LoggedHeader,
                Boot::TwoSurvivors,
            );
        }),
        Mutant::IntentOutlivesRecord => {
            plan(OLDER).in_layout_7(World::damage_a_record_after_an_intent)
        }
        Mutant::DamagedChecksumsDropped => {
            plan(&[InventedData]).in_layout_7(World::damage_a_checksum_and_its_neighbour)
        }
        Mutant::HeaderNotRestored => plan(&[Waits]).in_layout_7(|w| w.damage_an_old_header(Flip)),
        Mutant::DamagedBlockReplayed => {
            plan(&[Medium]).in_layout_7(|w| w.damage_old_logged_data(Flip))
        }
        Mutant::JournalPageNotRestored => {
            layered(&[Sealed]).in_layout_7(|w| w.damage_the_journal_of_the_area(Flip))
        }
        Mutant::LastPageNotRepeated => {
            layered(&[Register]).in_layout_7(|w| w.damage_the_last_flush_of_the_area(0, Flip))
        }
        Mutant::ParityIgnored => plan(&[Waits]).scattered(|w| w.damage_the_checksum_journal(Flip)),
        Mutant::LoneBitmapTrusted => {
            plan(DIFFER).in_layout_7(World::lose_a_dirty_bit_of_the_only_member)
        }
        Mutant::InvalidListSkipped => {
            plan(DIFFER).scattered(World::damage_the_only_list_of_a_write)
        }
        Mutant::LoneListTrusted => {
            plan(DIFFER).scattered(|w| w.damage_the_list_of_the_only_member(PageDamage::RollBack))
        }
        Mutant::StaleByRegion => {
            plan(&[Medium]).in_layout_7(|w| w.write_under_a_damaged_map_page(PageDamage::Zero))
        }
        Mutant::StoreSetEarly => plan(&[MetadataOld]),
        Mutant::DeafOwnerEvicts => plan(&[Waits]).partition(|world| {
            world.setup.pair = false;
            world.survive_partition(pair::Partition::DEAF_OWNER);
        }),
        Mutant::CutOffOwnerEvicts => plan(&[Waits]).partition(|world| {
            world.setup.pair = true;
            world.survive_partition(pair::Partition::OWNER_WITHOUT_DATA);
        }),
        Mutant::EvictionHeldForever => Plan {
            min_in_sync: 2,
            ..plan(&[Waits]).partition(World::move_a_cut_to_another_replica)
        },
        Mutant::CutOffSuccessor => plan(&[Waits]).partition(World::cut_off_both_gateways),
        Mutant::HandOverBeforeReplay => plan(&[Replay])
            .scripted(|world| world.cut_power_under_two_gateways(Outage::OwnerFirewalled)),
        Mutant::HandOverExtendsLease => plan(&[Leases]).partition(|world| {
            world.setup.pair = true;
            world.survive_partition(pair::Partition::OWNER_WITHOUT_DATA);
        }),
        Mutant::SwapDuringMigration => plan(&[Follows]).partition(World::keep_two_hosts_admitted),
        Mutant::SwapsNeverSlowDown => plan(&[Follows]).partition(World::flap_the_links_of_a_guest),
        Mutant::OneLeftOut => plan(&[Quiet]).only(&[TakeOver]).single(),
        Mutant::SilentLoss => plan(&[Register]).only(&[PowerCutAll, TakeOver, KillGateway]),
        Mutant::FlushAtOnce | Mutant::FlushSkipsWrites => plan(&[Durable]),
        Mutant::CachesInOldLease | Mutant::OldGatewayInLease => {
            plan(&[Durable]).scripted(World::flush_through_a_superseded_owner)
        }
        Mutant::FuaIgnored => plan(&[Durable]),
        Mutant::FlushPastLog => plan(&[Durable, DirtyLeft, CleanMeansEqual])
            .in_layout_7(World::overwrite_flushed_blocks),
        Mutant::RecordNotSynced | Mutant::ReadPastLog => {
            plan(LOST).in_layout_7(|world| world.lose_power_after_logged_writes(Moment::InTheLog))
        }
        Mutant::LogNotReplayed | Mutant::LogBypassed | Mutant::OldLapReplayed => {
            plan(LOST).scripted(|world| world.lose_power_after_logged_writes(Moment::InTheLog))
        }
        Mutant::TornRecordReplayed => {
            plan(LOST).scripted(|world| world.lose_power_after_logged_writes(Moment::Committing))
        }
        Mutant::LogErasedEarly => {
            plan(LOST).scripted(|world| world.lose_power_after_logged_writes(Moment::Erased))
        }
        Mutant::ReplayNothing => plan(&[Register]).only(&[PowerCutAll]),
        Mutant::ReplayNotBelieved => plan(&[PowerOn]).wants(&[PowerCutAll]),
        Mutant::InheritedUnflushed => plan(LOST).scripted(World::cut_power_before_the_first_flush),
        Mutant::KeptTooShort => plan(&[Register, Entered]).only(&[PowerCutAll]).often(),
        Mutant::LastMemberCaches => plan(&[Durable]),
        Mutant::SumsUnchecked => plan(&[InventedData]).wants(&[BitFlips]),
        Mutant::AllocatedAhead => plan(&[Allocated]),
        Mutant::DistrustedTaken => {
            plan(&[Register, Durable]).scripted(World::read_blocks_marked_bad_in_a_join)
        }
        Mutant::TornMapIsAllBad => {
            plan(&[DirtyLeft, Medium]).scripted(World::tear_map_page_of_clean_regions)
        }
        Mutant::BadMapReadsAsZeroes => {
            plan(LOST).scripted(World::lose_a_map_page_over_old_contents)
        }
        Mutant::OldContentsTrusted => {
            plan(&[OldContents, InventedData]).scripted(World::lose_a_map_page_over_old_contents)
        }
        Mutant::PunchBeforeMap => plan(&[OldContents]),
        Mutant::OpenWriteNotReplayed => {
            plan(&[Medium]).scripted(World::cut_power_during_a_partial_write)
        }
        Mutant::DamageTakenForLag => plan(&[InventedData])
            .scripted(|world| world.restart_the_only_replica(Stop::Kill, GatewayFate::IsKilled)),
        Mutant::ListedChecksumIgnored => plan(&[Medium])
            .scripted(|world| world.restart_the_only_replica(Stop::Kill, GatewayFate::IsKilled)),
        Mutant::CleanStopUnrecorded => plan(&[InventedData])
            .scripted(|world| world.restart_the_only_replica(Stop::Reboot, GatewayFate::IsKilled)),
        Mutant::SurvivorRecomputes => plan(&[InventedData]).scripted(|world| {
            world.restart_the_only_replica(Stop::PowerCut, GatewayFate::Survives)
        }),
        Mutant::WitnessNotAwaited => {
            plan(&[InventedData]).scripted(World::boot_stale_replicas_last)
        }
        Mutant::ProvenCopyMarkedBad => plan(&[Medium]).scripted(|world| {
            _ = world.boot_the_damaged_node_first([Stop::PowerCut; 3], GatewayFate::Survives)
        }),
        Mutant::HoleUnconfirmed => {
            plan(&[Register]).scripted(World::restart_with_an_outdated_map_page)
        }
        Mutant::OutdatedMapPageLoaded => {
            plan(&[Register]).scripted(World::reload_an_outdated_map_page)
        }
        Mutant::IntentNotAwaited | Mutant::AppliedBeforeSync => {
            plan(&[NamedFirst]).scripted(World::overwrite_flushed_blocks)
        }
        Mutant::PageVersionIgnored => {
            plan(&[Register]).scripted(World::restart_alone_with_an_outdated_map_page)
        }
        Mutant::UnnamedBlockTorn => plan(&[InventedData]).scattered(|world| {
            world.restart_the_only_replica(Stop::PowerCut, GatewayFate::IsKilled)
        }),
        Mutant::LapBypassed | Mutant::JournalNotReplayed => {
            plan(&[Register, Durable, Medium, CleanMeansEqual, OldContents])
                .scattered(World::cut_power_after_a_retired_segment)
        }
        Mutant::TornBlockUnlisted => {
            plan(&[Medium, Register]).scattered(World::tear_large_overwrites)
        }
        Mutant::LogGapIgnored => plan(LOST).in_layout_7(World::damage_two_headers_and_force),
        Mutant::AreaRecordsUnmarked => {
            layered(DIFFER).scattered(World::cut_power_after_a_journaled_version)
        }
        Mutant::AreaRetiredUnmarked => {
            layered(DIFFER).scattered(World::cut_power_after_an_indexed_version)
        }
        Mutant::RetiredUnmarked => {
            plan(DIFFER).scattered(World::retire_a_write_that_a_replica_has_missed)
        }
        Mutant::DeferralForgotten => plan(OLDER).in_layout_7(|w| {
            w.harm_a_flushed_change(Change::SmallOverwrite, Harm::DropFlush, Boot::SecondFails);
        }),
        Mutant::DeferredOutsideExtents => {
            layered(&[DirtyFirst]).scattered(World::write_a_version_outside_the_deferred_extents)
        }
        Mutant::ParkedBlockRetired => {
            plan(&[Register, CleanMeansEqual]).scattered(World::replay_in_full_pools)
        }
        Mutant::CutUnflushed | Mutant::RecentLogIgnored => {
            plan(DIFFER).scattered(World::cut_power_between_cuts)
        }
        Mutant::RecentListTrusted => plan(DIFFER).scattered(World::roll_back_behind_the_cuts),
        Mutant::BadMapUntold => plan(&[DirtyLeft]).scripted(World::write_under_bad_map_page),
        Mutant::FirstBadCopyIsAll => plan(&[Medium]).wants(&[BitFlips]),
        Mutant::TimeoutBeforeSupply => plan(&[Quiet]).scripted(World::relay_through_a_hung_node),
        Mutant::OwnOvertakesShared | Mutant::SharedOvertakesOwn => plan(&[Ordered]),
        Mutant::SecondCopyWritten => plan(DIFFER).scripted(World::overwrite_before_a_second_copy),
        Mutant::FlushCountsFromHeader => {
            plan(&[Register]).scripted(World::flush_before_a_relayed_payload)
        }
        Mutant::RelayedSumsRecomputed => plan(&[Acknowledged, InventedData, CleanMeansEqual])
            .scripted(|world| {
                world.write_through_a_faulty_relay(RelaySetup {
                    corrupt: 1000,
                    ..RelaySetup::SOUND
                })
            }),
        Mutant::NoGuaranteedShare | Mutant::TurnNeverExpires => {
            plan(&[Waits]).scripted(World::resync_behind_other_volumes)
        }
        Mutant::TurnTimesOut => plan(&[Quiet]).scripted(World::resync_behind_other_volumes),
        Mutant::UpkeepStarved => plan(&[Waits]).scripted(World::scrub_beside_other_volumes),
        Mutant::EarlyPayloadsUnbounded => {
            plan(&[Bounds]).scripted(World::overflow_the_relay_buffer)
        }
        Mutant::LostRelayUnnoticed => plan(&[Waits]).scripted(|world| {
            world.write_through_a_faulty_relay(RelaySetup {
                lost: 1000,
                ..RelaySetup::SOUND
            })
        }),
        Mutant::LogNeverCut => plan(&[Bounds]),
        Mutant::ActOnOldNews => plan(&[Files]).wants(&[Recreate, KillNode]),
        Mutant::SendBeforePersist => {
            plan(&[MembersAgree, Raft, Epochs, SetVersions, Leases]).wants(&[KillNode, KillWitness])
        }
        Mutant::DamagedVoterVotes | Mutant::VoteForgotten => plan(&[Raft])
            .scripted(|world| world.boot_a_damaged_voter_beside_stale_ones(LogDamage::Empty)),
        Mutant::DamagedVoterLeads => plan(&[Raft])
            .scripted(|world| world.boot_a_damaged_voter_beside_stale_ones(LogDamage::LastWrite)),
        Mutant::LostEntriesNotRequested => {
            plan(&[Waits]).scripted(|world| world.return_a_damaged_follower(LogDamage::Empty))
        }
        Mutant::ForkIgnored => plan(&[Waits]).scripted(World::forget_committed_evictions),
        Mutant::LostSetKeepsStale => {
            plan(&[Register, Acknowledged]).scripted(World::forget_committed_evictions)
        }
        Mutant::StaleEntriesCommitted => {
            plan(&[MembersAgree]).scripted(World::restore_a_log_with_replaced_entries)
        }
        Mutant::NoJointConsensus | Mutant::PromotedUnready => plan(&[Voters]).churn(),
        Mutant::IdReused | Mutant::RemovedWithReplicas => plan(&[Removed]).churn(),
        Mutant::RemovedHeard => plan(&[Removed])
            .wants(&[KillWitness, IsolateLeader])
            .churn(),
        Mutant::DeadVoterKept => plan(&[Voters])
            .scripted(World::lose_a_voter_for_good)
            .churn(),
        Mutant::Shrinks
        | Mutant::SizeBeforeStorage
        | Mutant::GrowWithoutDrain
        | Mutant::GrowWithoutFlush => plan(&[Growth]).resizes(),
        Mutant::GrowsBeforeMoves => plan(&[Growth]).resizes().moves(),
        Mutant::ReturnsSmall => plan(&[Waits]).wants(&[KillNode]).resizes(),
        Mutant::SwitchBeforeStored => {
            layered(&[Quiet]).scripted(World::take_snapshots_under_writes)
        }
        Mutant::SwitchOneMirror => {
            layered(&[SnapshotMoment]).scripted(World::take_snapshots_under_writes)
        }
        Mutant::SealedUnflushed | Mutant::SealedWithOldWrites => {
            layered(FROZEN).scripted(World::take_snapshots_over_a_slow_disk)
        }
        Mutant::SealedUnreconciled => {
            layered(FROZEN).scripted(World::take_a_snapshot_during_reconciliation)
        }
        Mutant::PendingOutlivesEpoch => layered(&[Catalogues])
            .only(&[KillGateway, TakeOver])
            .often(),
        Mutant::GroupNotHeld => layered(&[SnapshotMoment]).scripted(World::take_group_snapshots),
        Mutant::FrozenOverwritten => layered(FROZEN).scripted(World::roll_back_and_forth),
        Mutant::DiscardUncovers | Mutant::RollbackKeepsParent => {
            layered(&[Register]).scripted(World::roll_back_and_forth)
        }
        Mutant::RollbackInLease => layered(&[Leases]).scripted(World::roll_back_after_a_take_over),
        Mutant::SweptByCachedCatalogue => {
            layered(FROZEN).scripted(World::kill_a_node_while_it_stores_a_deletion)
        }
        Mutant::DeadVersionsKept => layered(&[Areas]).scripted(World::roll_back_and_forth),
        Mutant::ReplayForgetsLayers => {
            layered(FROZEN).scripted(World::lose_every_cache_during_a_snapshot)
        }
        Mutant::AbsentHashesAsZero
        | Mutant::ZeroCopiedAsAbsent
        | Mutant::HistoryUnlisted
        | Mutant::SkipByHighestWatermark
        | Mutant::JoinWithoutWatermark
        | Mutant::UncoveredServed => layered(FROZEN).scripted(World::take_snapshots_without_a_node),
        Mutant::WatermarkResetInSet => {
            layered(&[Sealed]).scripted(World::take_over_with_a_stale_node)
        }
        Mutant::RestoreSkipsPartial => {
            layered(&[Register]).scripted(World::write_during_a_live_restore)
        }
        Mutant::RestoreSkipsDamage => {
            layered(&[Register]).scripted(World::restore_a_damaged_backup)
        }
        Mutant::RestampDeallocates => {
            layered(&[Register]).scripted(World::kill_a_clone_after_zeroing_sectors)
        }
        Mutant::CatalogueDuringRun => {
            layered(&[Quiet]).scripted(World::take_snapshots_without_a_node)
        }
        Mutant::ZeroingIgnoresOrigin => layered(&[Register]).scripted(World::discard_in_a_clone),
        Mutant::OriginMerged => layered(&[Catalogues]).scripted(World::write_to_clones),
        Mutant::FillOverwrites | Mutant::MergeIgnoresOrigin | Mutant::AbsentIsUnmapped => {
            layered(&[Register]).scripted(World::write_to_clones)
        }
        Mutant::FoldedUnflushed | Mutant::SlotReusedEarly | Mutant::RootBeforePages => {
            layered(&[Sealed, SnapshotChanged, Acknowledged]).scripted(World::preview_power_cuts)
        }
        Mutant::RecordsUnverified => {
            layered(&[OldContents]).scripted(World::preview_power_cuts_before_a_flush)
        }
        Mutant::AreaNotFlushed => layered(&[Durable]).only(&[Reset]),
        Mutant::LostAreaIgnored => layered(FROZEN).scripted(World::lose_an_area_and_a_catalogue),
        Mutant::StartedAlone => {
            layered(&[Redundancy]).scripted(World::create_and_clone_without_a_node)
        }
        Mutant::SnapshotForgets => plan(&[MembersAgree]),
        Mutant::CompareUnlocked => plan(&[Atomic]).only(&[Reset]),
        Mutant::CheckedOnArrival | Mutant::PreemptWithoutDrain | Mutant::PreemptSparesTasks => {
            plan(&[Preempted]).only(&[SlowDisk, SlowHost]).often()
        }
        Mutant::ReservationNotStored => plan(&[Reservations]).only(&[Reset]),
        Mutant::StaleReport | Mutant::StaleReservation => {
            plan(&[Reservations]).only(&[TakeOver, StopGateway]).often()
        }
        Mutant::MadeUpRead
        | Mutant::ReleaseToOlder
        | Mutant::LostBaseForgotten
        | Mutant::AccountedUnseen
        | Mutant::AwaitedRemoved
        | Mutant::UnlistedLossServed
        | Mutant::AwaitedListIgnored => plan(&[]),
    }
}

/// A node loses unflushed writes in a power cut, and then misses another block of their region.
fn miss_a_write_beside_lost_ones(world: &mut World) {
    world.open();
    world.write(0, 0, 0, 64, false);
    world.await_replies();
    world.until("nothing is dirty", |w| w.is_clean());
    world.write(0, 0, 0, 64, false);
    world.await_replies();
    world.kill_node(2, true);
    world.until("node 2 has left", |w| w.in_sync() == [0, 1]);
    world.write(0, 0, 100, 1, false);
    world.await_replies();
    world.start_node(2);
    world.until("node 2 is back", |w| w.in_sync() == [0, 1, 2]);
    world.until("nothing is dirty", |w| w.is_clean());
}

/// The seed at which the search begins. These seeds have detected a mutant that few seeds detect.
/// If a change makes one miss, the search only takes longer, and `sim --mutants` prints the next.
pub fn first_seed(mutant: Mutant) -> u64 {
    match mutant {
        Mutant::AttachWithoutDrain => 140,
        Mutant::UnnamedBlockTorn => 2,
        Mutant::IgnoreDoubt => 79,
        Mutant::StaleSetChange => 83,
        Mutant::TooFewMembers => 128,
        Mutant::ForgottenRead => 180,
        Mutant::NewLeaderForgets => 41,
        Mutant::JoinBeforeItCounts => 5,
        Mutant::EvictionHeldForever => 2,
        Mutant::BadMapUntold => 2,
        Mutant::ReturnsSmall => 2,
        Mutant::TakeOverInLease => 17,
        Mutant::ReadJoining => 21,
        Mutant::ClearUnannounced => 143,
        Mutant::TrustOldImage => 26,
        Mutant::CompareSums => 183,
        Mutant::AbsenceForgotten => 14,
        Mutant::CleanWithoutAll => 58,
        Mutant::ServeUnsettled => 77,
        Mutant::KeepRestarted => 7,
        Mutant::SilentLoss => 6,
        Mutant::ReplayNothing => 4,
        Mutant::ReplayNotBelieved => 10,
        Mutant::KeptTooShort => 48,
        Mutant::TornMapIsAllBad => 5,
        Mutant::LogNeverCut => 5,
        Mutant::PreemptSparesTasks => 23,
        Mutant::StaleReport => 7,
        Mutant::SealedUnflushed => 2,
        Mutant::JoinWithoutWatermark => 2,
        Mutant::SlotReusedEarly => 2,
        Mutant::AckBeforeCommit => 4,
        Mutant::RefusalCountsAsDone => 4,
        Mutant::UnlockEarly => 11,
        Mutant::AbortAtOnce => 4,
        Mutant::JoinIgnoresItsOwn => 22,
        Mutant::StaleReservation => 11,
        Mutant::TornBlockUnlisted => 7,
        Mutant::SkipAttachCheck => 21,
        Mutant::EpochReused => 3,
        Mutant::RemovedUnflushed => 3,
        Mutant::ReplyAfterLease => 2,
        Mutant::GrantNotNoted => 2,
        Mutant::WritesShareLocks => 3,
        Mutant::EqualiseWithoutLock => 20,
        Mutant::StoreSetEarly => 2,
        Mutant::LastMemberCaches => 2,
        Mutant::SumsUnchecked => 2,
        Mutant::FirstBadCopyIsAll => 3,
        Mutant::ActOnOldNews => 2,
        Mutant::CheckedOnArrival => 2,
        Mutant::SendBeforePersist => 29,
        Mutant::StaleEntriesCommitted => 2,
        Mutant::IdReused => 2,
        Mutant::RemovedHeard => 2,
        _ => 1,
    }
}

/// The result of searching for one mutant.
#[derive(Clone, Debug)]
pub struct Hunt {
    pub mutant: Mutant,
    /// The seed and checker that detected the mutant.
    pub caught: Option<(u64, Checker)>,
    /// How often unexpected checkers detected it on earlier seeds.
    pub others: BTreeMap<Checker, u64>,
    /// Seeds that also fail without the mutant.
    pub unsound: Vec<u64>,
}

impl Hunt {
    /// Whether the mutant was detected, and no seed failed without it.
    pub fn is_success(&self) -> bool {
        self.caught.is_some() && self.unsound.is_empty()
    }
}

/// The set-up of a seed, adjusted to include the faults that the mutant needs.
pub fn setup_for(mutant: Mutant, seed: u64, ops: u64) -> Setup {
    let plan = plan(mutant);
    let mut setup = faults_for(plan, seed, ops);
    setup.tuning.skips_flushes |=
        matches!(mutant, Mutant::FlushSkipsWrites | Mutant::CachesInOldLease);
    if plan.layout_7
        || matches!(
            mutant,
            Mutant::IntentNotAwaited | Mutant::AppliedBeforeSync | Mutant::PageVersionIgnored
        )
    {
        setup = setup.with_only_layout_7();
    }
    setup.shared_links = plan.meant.contains(&Checker::Ordered);
    setup.tight_pools = mutant == Mutant::GrowsBeforeMoves;
    if mutant == Mutant::HoleUnconfirmed {
        setup.layout_4_nodes = 0b111;
    }
    if mutant == Mutant::OldGatewayInLease {
        setup.tuning.skips_flushes = true;
        setup.tuning.old_gateway = Some(1);
    }
    if plan.meant == [Checker::Follows] {
        setup = setup.with_guest(pair::SCRIPTED_WAIT_MS);
    }
    if plan.scattered {
        setup = setup.with_scattered_writes();
    }
    if plan.moves {
        // Every node is a founder that holds pools, and a spare one can receive replicas.
        return Setup {
            nodes: 4,
            witnesses: 1,
            founders: 0,
            bad_node: 0,
            replicas: 3,
            ..setup
        }
        .with_moving_replicas();
    }
    if plan.churn {
        setup.with_changing_members()
    } else {
        setup
    }
}

fn faults_for(plan: Plan, seed: u64, ops: u64) -> Setup {
    if plan.story.is_some() && plan.snapshots {
        return Setup {
            stripes: if plan.meant == [Checker::SnapshotMoment] {
                2
            } else {
                1
            },
            ..Setup::for_snapshots(seed)
        };
    }
    if plan.three_hosts {
        return Setup {
            min_in_sync: plan.min_in_sync,
            ..Setup::three_hosts(seed)
        };
    }
    if plan.story.is_some() {
        // Enough blocks for two map pages per replica.
        return Setup {
            blocks: 1600,
            remote: plan.remote,
            ..Setup::quiet(seed)
        };
    }
    // Combine the required faults with a mix of all the others.
    let mut setup = if plan.wants.is_empty() {
        Setup::without_snapshots(seed, ops, &[])
    } else {
        Setup::mixed(seed, ops)
    };
    if plan.resizes && !setup.resizes {
        setup = setup.with_resizes();
    }
    if plan.snapshots {
        setup = setup.with_snapshots();
    }
    setup.reservations |= [Checker::Atomic, Checker::Reservations, Checker::Preempted]
        .iter()
        .any(|it| plan.meant.contains(it));
    if plan.only {
        setup.faults.clear();
    }
    if plan.single {
        setup.single_faults = true;
        setup.faults_at_once = false;
    }
    if plan.often {
        setup.fault_every = 300 * MS;
    }
    for fault in plan.wants {
        if !setup.faults.contains(fault) {
            setup.faults.push(*fault);
        }
    }
    setup
}

/// The outcome of one seed with a mutant enabled. `Unsound` means that it also fails without the
/// mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tried {
    Passes,
    Found(Checker),
    Unsound,
}

/// Runs a seed with the mutant enabled.
///
/// # Errors
/// The failed check.
pub fn run_planted(mutant: Mutant, setup: Setup) -> Result<(), Box<Failure>> {
    mutant::plant(Some(mutant));
    let ran = run_healthy(mutant, setup);
    mutant::plant(None);
    ran
}

/// Runs the same seed without the mutant.
///
/// # Errors
/// The failed check.
pub fn run_healthy(mutant: Mutant, setup: Setup) -> Result<(), Box<Failure>> {
    match plan(mutant).story {
        Some(story) => run_scenario(setup, story).map(|_| ()),
        None => run_seed(setup).map(|_| ()),
    }
}

fn try_seed(mutant: Mutant, setup: &Setup) -> Tried {
    match run_planted(mutant, setup.clone()) {
        Ok(()) => Tried::Passes,
        Err(failure) => match run_healthy(mutant, setup.clone()) {
            Ok(()) => Tried::Found(failure.checker),
            Err(_) => Tried::Unsound,
        },
    }
}

/// Runs up to `most` seeds, starting at `from`, until an expected checker detects the mutant. The
/// result does not depend on the number of threads.
pub fn hunt(mutant: Mutant, from: u64, most: u64, ops: u64, threads: usize) -> Hunt {
    let meant = plan(mutant).meant;
    let next = AtomicU64::new(from);
    let end = AtomicU64::new(from + most);
    let tried = Mutex::new(BTreeMap::new());
    // Returns false once no seed is left.
    let try_next = || {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end.load(Ordering::Relaxed) {
            return false;
        }
        let outcome = try_seed(mutant, &setup_for(mutant, seed, ops));
        if outcome == Tried::Unsound
            || matches!(outcome, Tried::Found(checker) if meant.contains(&checker))
        {
            // Lower seeds still run to completion.
            end.fetch_min(seed + 1, Ordering::Relaxed);
        }
        tried
            .lock()
            .expect("the lock is not poisoned")
            .insert(seed, outcome);
        true
    };
    // The first seed usually detects the mutant, so seeds beside it would be wasted.
    try_next();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| while try_next() {});
        }
    });
    summarise(
        mutant,
        tried.into_inner().expect("the lock is not poisoned"),
    )
}

fn summarise(mutant: Mutant, tried: BTreeMap<u64, Tried>) -> Hunt {
    let mut hunt = Hunt {
        mutant,
        caught: None,
        others: BTreeMap::new(),
        unsound: Vec::new(),
    };
    for (seed, outcome) in tried {
        match outcome {
            Tried::Passes => {}
            Tried::Unsound => hunt.unsound.push(seed),
            Tried::Found(checker) if plan(mutant).meant.contains(&checker) => {
                hunt.caught = Some((seed, checker));
                break;
            }
            Tried::Found(checker) => *hunt.others.entry(checker).or_default() += 1,
        }
    }
    hunt
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_succeeds_only_if_the_expected_check_fails_and_no_seed_fails_without_the_mutant() {
        let is_success = |tried: &[Tried]| {
            summarise(Mutant::EpochReused, (1..).zip(tried.to_vec()).collect()).is_success()
        };
        let expected = Tried::Found(Checker::Epochs);
        let other = Tried::Found(Checker::Waits);
        assert!(is_success(&[Tried::Passes, other, expected]));
        assert!(!is_success(&[Tried::Passes, other]));
        assert!(!is_success(&[Tried::Unsound, expected]));
    }
}

//! Faults planted in the shipping code, to check that the simulator detects them.
//!
//! A planted fault is one term in a condition, such as
//! `if drained || mutant::is(Mutant::AttachWithoutDrain)`. Only the `sim` crate enables the feature
//! `mutants`, and only on request. Without it, [`is`] is the constant `false` and the compiler
//! removes the fault. With it, each thread can enable one fault at a time.

macro_rules! mutants {
    ([$($retired:ident),*] $($name:ident: $rule:literal, $at:literal, $about:literal;)*) => {
        /// A planted fault. Each variant names the rule that it breaks.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $(#[doc = concat!($rule, ", in `", $at, "`: ", $about, ".")] $name,)*
            $(
                /// No longer planted, and not in [`Mutant::ALL`]. It remains because it is a
                /// released name.
                $retired,
            )*
        }

        impl Mutant {
            /// All faults, ordered by rule.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The rule that the fault breaks, `SCSI`, `NVMe`, `HA` or `raft`.
            pub fn rule(self) -> &'static str {
                match self { $(Self::$name => $rule,)* $(Self::$retired)|* => "R12" }
            }

            /// The modules that contain the fault.
            pub fn at(self) -> &'static str {
                match self { $(Self::$name => $at,)* $(Self::$retired)|* => "nowhere" }
            }

            /// A description of the wrong behaviour.
            pub fn about(self) -> &'static str {
                match self { $(Self::$name => $about,)* $(Self::$retired)|* => "no longer planted" }
            }
        }
    };
}

mutants! {
    [MadeUpRead, ReleaseToOlder, LostBaseForgotten, AccountedUnseen, AwaitedRemoved, UnlistedLossServed, AwaitedListIgnored]
    SkipAttachCheck: "R1", "replica/coordinator/attach", "a replica accepts requests of an ended attach";
    SkipCopyCheck: "R1", "replica/coordinator/attach", "a replica accepts copies of an ended attach";
    AttachWithoutDrain: "R1", "replica/coordinator/fencing", "an attach is answered while older writes are in flight";
    EpochNotStored: "R1", "replica/coordinator/fencing", "an attach is answered before its epoch is stored";
    EpochReused: "R1", "metadata/state", "a returning gateway gets its previous epoch";
    AckBeforeCommit: "R2", "mirror/foreground/context", "a write is acknowledged before an evicted member's removal is committed";
    IgnoreDoubt: "R2", "mirror/in_sync", "writes do not require a replica whose addition is in doubt";
    RefusalCountsAsDone: "R2", "mirror/foreground/write", "a write that a member refused counts as completed there";
    SetKeepsVersion: "R2", "metadata/state", "an in-sync set changes without a new version";
    StaleSetChange: "R2", "metadata/parts/volumes", "an old session changes an in-sync set from an outdated version";
    RemovedUnflushed: "R2", "mirror/in_sync", "a removal is proposed before the survivors have flushed";
    TooFewMembers: "R2", "mirror/in_sync", "writes are acknowledged below min-in-sync";
    ForgottenRead: "R2", "mirror/foreground/read", "a read in flight to an evicted member is not resent";
    RedefinedInVersion: "R2", "metadata/state/healing", "a mirror's definition changes without a new set version";
    RetiredEarly: "R2", "mirror/redefine", "a replica is evicted for a move before its replacement is in sync";
    FreedWhileDefined: "R2", "metadata/state/healing", "a cancelled change frees a replica that has entered the definition";
    TimeoutBeforeSupply: "R2", "mirror/replicas/in_flight", "a replica times out while it waits for a relayed payload";
    ReplyAfterLease: "R3", "volume/session", "replies are sent after the lease has expired";
    RefusalUnconfirmed: "R3", "iscsi/session/confirmation, nvme/controller/io", "a command is refused from state that no lease covers";
    GrantNotNoted: "R3", "control/core", "the leader does not record a lease that it is about to grant";
    NewLeaderForgets: "R3", "control/lease", "a new leader assumes that no earlier leader granted a lease";
    TakeOverInLease: "R3", "mirror/take_over/opening", "a new owner does not wait for the previous owner's lease to end";
    LossReportedInLease: "R3", "mirror/take_over/opening", "a total cache loss is reported before the previous owner's lease has ended";
    ServedWithoutOne: "R3", "mirror/reconcile", "regions are served while an absent member could still be their repair source";
    ReadBeforeRemoval: "R3", "mirror/take_over/decide", "reads are served before a missing member's removal is committed";
    RemoteLeaseCutShort: "R3", "metadata/state/sessions", "a session opens while a remote gateway's lease is live";
    ReadAheadKeepsOldData: "R3", "volume/distance/read_ahead", "a write leaves data in the read-ahead cache";
    ReadJoining: "R3", "mirror/foreground/read", "a joining replica is read";
    WritesShareLocks: "R4", "mirror/foreground/requests", "writes take shared locks";
    UnlockEarly: "R4", "mirror/foreground/write", "a write is unlocked before a joining replica has answered it";
    EqualiseWithoutLock: "R4", "mirror/repair/equaliser", "a region is equalised without its lock";
    AbortAtOnce: "R4", "volume/session", "an abort is answered without waiting for the request";
    ReleasedTwice: "R4", "mirror/foreground/requests", "a read's lock is released twice";
    OwnOvertakesShared: "R4", "link/seat", "a frame takes the link's own connection without a barrier on the shared link";
    SharedOvertakesOwn: "R4", "link/seat", "a request takes the shared link while the link's own connection owes replies";
    SecondCopyWritten: "R4", "data/matcher", "a late copy of a relayed payload is written again";
    DirtyWithoutSync: "R5", "replica/dirty", "a region is changed when its dirty bit is written but not synced";
    FlushPastLog: "R6", "replica/log/segments", "a flush begins before the logged blocks are written in place";
    CleanAsBoolean: "R6", "mirror/dirty, replica/io/changes", "a dirty bit is cleared regardless of the flush number";
    CleanWithoutAll: "R6", "mirror/dirty", "dirty bits are cleared while a replica is out of sync";
    CleanUnsettled: "R6", "mirror/dirty", "dirty bits are cleared before reconciliation is done";
    ClearUnannounced: "R6", "mirror/dirty", "a dirty-bitmap clear covers regions that the previous one did not announce";
    TrustOldImage: "R6", "mirror/replicas/attach", "a rolled-back replica is treated as merely restarted";
    EqualisedStaysDirty: "R6", "mirror/repair/equaliser", "an equalised region stays dirty for ever";
    RemovedStillCounts: "R6", "mirror/replicas/table", "dirty bits wait for a replica that has left the definition";
    StartedAlone: "R7", "metadata/state/healing", "a new volume starts with one replica while nodes are down";
    AddedClean: "R7", "control/agent", "a replica that is added to a mirror starts with clean regions";
    CompareSums: "R7", "replica/ops/hash", "replicas hash their stored checksums instead of their data";
    ListBeforeBarrier: "R7", "mirror/resync", "dirty regions are listed while writes that bypassed the joining replica are in flight";
    JoinBeforeItCounts: "R7", "mirror/replicas/join", "a joining replica is proposed while writes are acknowledged without it";
    JoinWithoutFlush: "R7", "mirror/resync", "a joining replica is proposed before it has flushed";
    AbsenceForgotten: "R7", "mirror/replicas/slot", "writes that an absent replica misses are not recorded";
    LossUnseen: "R7", "mirror/replicas/join", "a restarted replica is assumed to have lost nothing";
    OnlyMissedBlocksCompared: "R7", "mirror/replicas/join", "a join compares only the missed blocks of a region in which a crash may have lost others";
    JoinIgnoresItsOwn: "R7", "mirror/resync", "a join ignores the joining replica's own dirty regions";
    KeepTargetOfLateCopy: "R7", "mirror/repair/copier", "a replica keeps its attach while a copy to it may still arrive";
    ServeUnsettled: "R8", "mirror/foreground/admission", "dirty regions are served before they are reconciled";
    KeepRestarted: "R8", "mirror/take_over/decide", "take-over keeps restarted members as if they were intact";
    GoOnWithRestarted: "R8", "mirror/take_over/decide", "take-over does not wait for missing members when all others have restarted";
    LoneSurvivorHurries: "R8", "mirror/take_over/decide", "one crashed member of several goes on as soon as two would";
    CleanStopLosesCache: "R8", "replica/coordinator", "a clean stop counts as the loss of the cache";
    UnreconciledStopTrusted: "R8", "replica/coordinator", "a clean stop hides an earlier loss that was never repaired";
    LostSetKeepsStale: "R8", "mirror/in_sync", "a set that raft has lost is committed again with the replicas that had left it";
    StoreSetEarly: "R8", "mirror/in_sync", "members store a set version that raft has not committed";
    DeafOwnerEvicts: "R2", "session/decide", "an owner that hears nothing evicts most of its replicas";
    CutOffOwnerEvicts: "R2", "control/core/hand_over", "an owner evicts most of its replicas although its partner reaches them";
    EvictionHeldForever: "R12", "control/core/hand_over", "the leader holds the eviction of an owner that reaches enough other replicas";
    CutOffSuccessor: "R12", "control/isolation", "a volume is handed to a gateway whose probes of the nodes fail";
    HandOverBeforeReplay: "R9", "control/isolation", "a volume is handed over although only its owner has some acknowledged writes";
    HandOverExtendsLease: "R3", "control/core", "a session that is being handed over gets a lease that the leader does not record";
    OneLeftOut: "R8", "mirror/take_over/decide", "take-over drops a member that has lost nothing";
    SilentLoss: "R8", "mirror/coordinator", "the loss of every cache is not reported to initiators";
    FlushAtOnce: "R9", "replica/coordinator/logging", "a flush is acknowledged without a sync";
    FuaIgnored: "R9", "replica/ops/version, replica/ops/write", "a FUA write is acknowledged before it is durable";
    RecordNotSynced: "R9", "replica/log/writer", "a logged write is acknowledged before its record is durable";
    LogNotReplayed: "R9", "replica/log/legacy", "opening a replica ignores the log of layout 5";
    LogErasedEarly: "R9", "replica/log/legacy", "the log of layout 5 is erased before its blocks are durable in place";
    LogBypassed: "R9", "replica/log/legacy", "the log of layout 5 stays after its replay, while its blocks change";
    ReadPastLog: "R9", "replica/log, replica/log/segments", "reads and hashes miss the blocks that are only in the log";
    OldLapReplayed: "R9", "replica/format/legacy/log_record", "a replay continues into the records of an earlier log segment";
    TornRecordReplayed: "R9", "replica/format/legacy/log_record", "a record is replayed although its data is incomplete";
    ReplayNothing: "R9", "mirror/take_over/decide", "the replay buffer is not replayed";
    ReplayNotBelieved: "R9", "mirror/replay", "data loss is reported although the replay buffer is complete";
    InheritedUnflushed: "R9", "mirror/replay", "an earlier session's cached writes count as durable before a flush";
    KeptTooShort: "R9", "mirror/replay", "a write leaves the replay buffer once one member has flushed it";
    LastMemberCaches: "R9", "mirror/in_sync", "the last member's writes are acknowledged before they are durable";
    FlushSkipsWrites: "R9", "mirror/coordinator", "a flush leaves out a mirror that has unflushed writes";
    CachesInOldLease: "R9", "volume/flushes", "a new owner caches writes while the previous owner can still complete a flush";
    OldGatewayInLease: "R9", "level", "a gateway of 0.4.0 serves while the previous owner can still complete a flush";
    FlushCountsFromHeader: "R9", "mirror/foreground/write", "a flush covers a write whose header, but not payload, preceded it";
    RelayedSumsRecomputed: "R10", "data/matcher", "a relayed payload is not verified against its header's checksums";
    SumsUnchecked: "R10", "mirror/foreground/read, replica/ops/read", "reads are not verified against their checksums";
    AllocatedAhead: "R10", "replica/flush", "an allocation is written before its data is durable";
    DistrustedTaken: "R10", "replica/ops/hash", "a block marked bad may become a repair source";
    TornMapIsAllBad: "R10", "replica/format/layout", "a partly damaged map page counts as wholly damaged";
    DamagedChecksumsDropped: "R10", "replica/format", "one damaged checksum costs a region all of them, so damaged data gets a new one (W1)";
    BadMapReadsAsZeroes: "R10", "replica/map", "blocks under a damaged map page read as zeroes";
    OldContentsTrusted: "R10", "replica/format", "blocks under a lost layout 4 map page may get new checksums";
    PunchBeforeMap: "R10", "replica/ops/release", "layout 4 discards a block that the map on the disk still allocates";
    OpenWriteNotReplayed: "R9", "mirror/foreground/op", "a replay leaves out the writes that were in flight";
    DamageTakenForLag: "R10", "replica/flush/unflushed", "a replica that has lost no checksum lets a mismatch be recomputed";
    ListedChecksumIgnored: "R10", "replica/flush/unflushed", "the checksums that a killed process listed are not adopted";
    CleanStopUnrecorded: "R10", "replica/coordinator", "a clean stop does not record that every checksum is stored";
    SurvivorRecomputes: "R10", "mirror/coordinator", "a session recomputes checksums although it has replayed every write";
    WitnessNotAwaited: "R10", "mirror/verifiers", "a checksum is recomputed while a replica that may verify the block is away";
    ProvenCopyMarkedBad: "R10", "mirror/repair/planner", "a join marks a copy bad that matches the members' checksum";
    HoleUnconfirmed: "R10", "mirror/foreground/holes", "one replica's block map is enough to return zeroes";
    OutdatedMapPageLoaded: "R10", "replica/map", "a map page is used although the process has written a newer one";
    BadMapUntold: "R10", "replica/coordinator/attach", "a damaged map page is not reported to the gateway";
    FirstBadCopyIsAll: "R10", "mirror/foreground/read", "a block that is bad on one member counts as bad on all";
    IntentNotAwaited: "R10", "replica/log/writer", "layout 7 overwrites blocks before a durable record names them (W2)";
    AppliedBeforeSync: "R10", "replica/log/writer", "layout 7 writes logged blocks in place before their record is durable (W3)";
    PageVersionIgnored: "R10", "replica/map", "layout 7 accepts a map page that is older than its stored version (W7)";
    UnnamedBlockTorn: "R10", "replica/flush/unflushed", "after a power cut, layout 7 takes damage to any suspect block for a torn write (W1)";
    LapBypassed: "R10", "replica/log/segments", "a block changes in place while a log segment or the checksum journal names it (W4)";
    TornBlockUnlisted: "R10", "replica/coordinator/opening", "the blocks of an unfinished intent are not listed as torn (W5)";
    LogGapIgnored: "R10", "replica/recovery/open", "a replica that has lost a durable record reports no loss (W6)";
    AreaRecordsUnmarked: "R10", "replica/recovery/history", "opening sets no dirty bits for the records of the snapshot area's journal (W8)";
    AreaRetiredUnmarked: "R10", "replica/history/checkpoint", "the snapshot area drops its journal before the deferred dirty bits are durable (W8)";
    RetiredUnmarked: "R10", "replica/log/segments", "a log segment is retired before the dirty bits of its blocks are durable (W8)";
    DeferralForgotten: "R10", "replica/dirty/deferral", "a replica that lost power while it deferred dirty bits claims to know its losses (W9)";
    DeferredOutsideExtents: "R10", "replica/dirty/deferral", "a write goes ahead of its dirty bit in an extent that the superblock does not name (W9)";
    ParkedBlockRetired: "R10", "replica/log/segments", "a replay retires a record whose block has found no space (W5)";
    JournalNotReplayed: "R10", "replica/log/segments", "opening ignores the checksum journal (W10)";
    CutUnflushed: "R10", "mirror/consistency_points", "a consistency point is agreed before its writes are durable on every replica (W11)";
    RecentListTrusted: "R10", "mirror/consistency_points", "only recent blocks are compared with a replica that lacks older ones (W11)";
    RecentLogIgnored: "R10", "replica/dirty/recent", "opening leaves the logged blocks out of the recent ones (W12)";
    InvalidListSkipped: "R10", "replica/dirty/recent", "the older list of recent blocks counts if the newer one is damaged (W12)";
    LoneListTrusted: "R10", "mirror/consistency_points", "a join relies on the recent blocks of a single member (W11)";
    StampsIgnored: "R7", "mirror/repair/planner", "the repair source is chosen without the stamps (W13)";
    LoggedWriteUnstamped: "R7", "replica/log/writer", "a record of the write log has no stamps (W13)";
    UnloggedWriteUnstamped: "R7", "replica/ops", "a large write or a discard leaves no stamp (W13)";
    VersionUnstamped: "R7", "replica/history/area_journal", "the snapshot area's journal has no stamps (W13)";
    StampedBehindGap: "R7", "replica/format/segment", "the records behind a gap in the log raise the stamps (W13)";
    ReplayedOverNewer: "R7", "replica/recovery/home", "an older record is replayed over a block whose last record is damaged (W13)";
    UndoneWriteKeepsStamp: "R7", "replica/ops/write", "a write keeps its stamp although a replay has undone it (W13)";
    IntentOutlivesRecord: "R10", "replica/format/segment", "an earlier intent makes the block of a damaged record count as torn (W5)";
    HeaderNotRestored: "R10", "replica/format/segment", "a damaged header is not restored from the next record (W6)";
    JournalPageNotRestored: "R10", "replica/recovery/history", "a damaged page of the area's journal is not restored from the next (S12)";
    LastPageNotRepeated: "R10", "replica/history/area_journal", "a flush ends with a page of the area's journal that no other repeats (S12)";
    ParityIgnored: "R10", "replica/format/log_tail", "a damaged page of the checksum journal is not restored from its parity (W10)";
    DamagedBlockReplayed: "R10", "replica/format/segment", "a logged block that fails its checksum is written in place (W5)";
    LoneBitmapTrusted: "R10", "replica/recovery/open", "the only member does not notice a lost write of its dirty bitmap (W7)";
    StaleByRegion: "R10", "mirror/repair/run", "a joining replica that missed one block counts as stale in the whole region";
    LogNeverCut: "R11", "raft/core", "the raft log is never compacted";
    NoGuaranteedShare: "R11", "data/budget", "a busy disk grants no turn to background work";
    UpkeepStarved: "R11", "data/budget", "scrubs and backups get no turn while a resync waits";
    TurnNeverExpires: "R11", "data/budget", "a silent gateway keeps its turns";
    TurnTimesOut: "R11", "mirror/repair/turns", "a request for a turn times out, and evicts its replica";
    EarlyPayloadsUnbounded: "R11", "data/matcher", "payloads wait for their headers without a limit";
    LostRelayUnnoticed: "R12", "mirror/replicas/relayed", "the gateway never supplies a payload that a relay has lost";
    ActOnOldNews: "R12", "control/core", "a node creates replicas from its log before confirming that the log is current";
    Shrinks: "R13", "metadata/state/resize", "a volume may be given a smaller size";
    SizeBeforeStorage: "R13", "metadata/state/resize", "the size is committed before any replica has the storage";
    GrowsBeforeMoves: "R13", "healing/scheduler/resizes", "the storage is extended before the replicas have left their full pools";
    GrowWithoutDrain: "R13", "replica/coordinator/growth", "a replica's storage grows while disk operations are in flight";
    GrowWithoutFlush: "R13", "replica/coordinator/growth", "a replica's storage grows before its writes are flushed";
    ReturnsSmall: "R13", "mirror/coordinator", "a replica that missed a resize is not grown when it returns";
    SwitchBeforeStored: "S1", "mirror/layers", "the owner writes a generation before every live replica has stored it";
    SwitchOneMirror: "S2", "volume/snapshot", "each mirror switches to the new generation by itself";
    SealedUnflushed: "S3", "mirror/layers", "a snapshot is sealed without a flush";
    SealedWithOldWrites: "S3", "mirror/layers", "a snapshot is sealed while its writes are in flight";
    SealedUnreconciled: "S3", "mirror/layers", "a snapshot is sealed before its regions are reconciled";
    PendingOutlivesEpoch: "S3", "metadata/state/snapshots", "a new session does not cancel a pending snapshot";
    GroupNotHeld: "S4", "volume/snapshot", "an owner replies before the others of its group have switched";
    FrozenOverwritten: "S5", "replica/ops/version", "a write replaces a version of an older layer";
    DiscardUncovers: "S5", "replica/ops/version", "a discard stores no zero version over an older layer's data";
    ReplayForgetsLayers: "S5", "mirror/replay", "a replay keeps only the newest write of each block, whatever its layer";
    AbsentHashesAsZero: "S6", "replica/ops/hash", "absent and zero blocks have the same hash";
    ZeroCopiedAsAbsent: "S6", "mirror/repair/planner", "a zero version is copied as an absent block";
    RestampDeallocates: "S6", "replica/ops/recompute", "a clone's block of zeroes becomes absent when its checksum is recomputed";
    HistoryUnlisted: "S6", "replica/coordinator", "a region with versions but no allocated block is listed as unallocated";
    CatalogueDuringRun: "S6", "mirror/layers", "a new catalogue is sent while a region is being equalised";
    SkipByHighestWatermark: "S7", "mirror/repair/run", "a join skips the layers that any replica's watermark covers";
    JoinWithoutWatermark: "S7", "mirror/resync", "a replica enters the in-sync set before its watermark is raised";
    WatermarkResetInSet: "S7", "mirror/resync", "a full resync resets the watermark of a replica that raft counts as in sync";
    UncoveredServed: "S8", "replica/history", "a replica serves a snapshot that its watermark does not cover";
    OriginMerged: "S9", "proto/catalogue", "a deleted snapshot is merged although it has clones";
    DeadVersionsKept: "S9", "replica/history/sweep", "the versions of a deleted branch are never freed";
    SweptByCachedCatalogue: "S9", "replica/recovery/open", "a sweep follows a catalogue that a killed process left in the page cache";
    FoldedUnflushed: "S9", "replica/ops/home", "a version is dropped before its copy in the data extent is durable";
    RollbackKeepsParent: "S10", "proto/catalogue", "the head after a rollback descends from the previous head";
    RollbackInLease: "S10", "control/core/snapshots", "a rollback commits while a superseded gateway has its lease";
    FillOverwrites: "S11", "replica/ops/home", "a block from the origin replaces one that the clone has written";
    MergeIgnoresOrigin: "S11", "mirror/foreground/requests", "a partial write to an absent block fills the rest with zeroes";
    AbsentIsUnmapped: "S11", "replica/ops/allocation", "blocks that the origin supplies are reported as unallocated";
    ZeroingIgnoresOrigin: "S11", "volume/zeroing", "a discard in a clone leaves out blocks that the origin holds";
    RestoreSkipsPartial: "B8", "volume/session/layers", "a restore skips a range of which the volume has only some blocks";
    RestoreSkipsDamage: "B8", "volume/flatten", "a restore ends without the ranges that were damaged in its backup";
    SlotReusedEarly: "S12", "replica/history/space", "a freed slot is reused before the checkpoint is durable";
    RootBeforePages: "S12", "replica/history/checkpoint", "the index root is written before its pages are durable";
    RecordsUnverified: "S12", "replica/recovery/history", "unflushed journal records count without their data";
    AreaNotFlushed: "S12", "replica/flush", "a flush does not sync the snapshot area";
    LostAreaIgnored: "S12", "replica/recovery/open", "a replica whose snapshot area is lost does not report it";
    CompareUnlocked: "SCSI", "export/arbiter", "COMPARE AND WRITE does not lock its range";
    CheckedOnArrival: "SCSI", "export/arbiter", "a write is checked against the reservation only when its command arrives";
    PreemptWithoutDrain: "SCSI", "export/arbiter", "a preemption is answered while preempted writes are in flight";
    PreemptSparesTasks: "SCSI", "export/session", "PREEMPT AND ABORT spares commands that wait for their data";
    ReservationNotStored: "SCSI", "export/arbiter", "a change of the reservations is not stored in raft";
    StaleReport: "SCSI", "export/arbiter", "a superseded owner reports its reservations";
    StaleReservation: "SCSI", "metadata/state/reservations", "a superseded owner changes the reservations";
    LinkNeverExpires: "HA", "forward/link_lease", "the owner accepts commands that have stalled on a link";
    SilentInitiatorKept: "HA", "forward/forwarder", "commands are forwarded although their initiator has timed out";
    SessionOutlivesLink: "HA", "forward/forwarder", "a session continues on a new link under the same epoch";
    CompareRepeated: "HA", "forward/forwarder", "a COMPARE AND WRITE of unknown outcome is repeated";
    UnconfirmedOverwritten: "HA", "forward/write_order", "a write overwrites one that the partner may still repeat";
    OverwrittenRepeated: "HA", "forward/forwarder", "a write of unknown outcome is repeated although another may have followed it";
    SwapDuringMigration: "HA", "owners", "an owner follows a host although a second host is admitted";
    SwapsNeverSlowDown: "HA", "healing/owners", "a gateway that keeps losing a volume gets it back as soon each time";
    RestartedNodesBelieved: "HA", "forward/standby", "the partner takes over because nodes that lost power have not heard the owner yet";
    NewLeaderBelieved: "HA", "forward/standby", "the partner takes over from an unheard owner although the nodes have lost their caches";
    CutOffOwnerReplaced: "HA", "forward/standby", "an owner that refuses links for lack of a lease counts as dead";
    ControllerOutlivesEpoch: "NVMe", "nvme/controller", "a controller serves I/O again after its gateway has lost the volume and regained it";
    EarlierControllerKept: "NVMe", "export/host", "the earlier controller of a reconnecting host stays connected";
    LoginBeforeDrain: "NVMe", "export/logins", "a new controller serves I/O while the device has commands of the earlier one";
    BothPathsOptimised: "NVMe", "export/logins", "two controllers of a host serve I/O at one gateway";
    SendBeforePersist: "raft", "raft/core", "votes and acknowledgements are sent before they are durable";
    DamagedVoterVotes: "raft", "raft/core/losses", "a voter that has lost acknowledged entries votes for a candidate that lacks them";
    DamagedVoterLeads: "raft", "raft/core/losses", "a voter that has lost acknowledged entries becomes the leader";
    VoteForgotten: "raft", "raft/promise", "a voter whose log was rolled back returns to an earlier term and vote";
    LostEntriesNotRequested: "raft", "control/core/refill", "a voter that has lost entries waits for a leader that believes it still has them";
    StaleEntriesCommitted: "raft", "raft/core/losses", "a heartbeat commits entries that a rolled-back log holds in place of the leader's";
    ForkIgnored: "raft", "raft/core/forks", "a voter keeps committed entries that a quorum has replaced";
    NoJointConsensus: "raft", "metadata/parts/members", "the voters change in one step";
    IdReused: "raft", "metadata/parts/members", "a new member gets the id of a removed one";
    RemovedWithReplicas: "raft", "metadata/state/membership", "a node is removed while it holds replicas";
    RemovedHeard: "raft", "raft/core/members", "a member without a leader accepts messages from a removed member";
    PromotedUnready: "raft", "control/core/members", "a learner gets a vote before it has caught up";
    DeadVoterKept: "raft", "control/core/members", "a dead voter is never replaced";
    SnapshotForgets: "raft", "metadata/state/encoding", "a state machine restored from a snapshot forgets which commands it has answered";
}

/// Whether this fault is enabled. Always false in shipping builds.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is(_: Mutant) -> bool {
    false
}

#[cfg(feature = "mutants")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Whether this fault is enabled in this thread.
#[cfg(feature = "mutants")]
pub fn is(mutant: Mutant) -> bool {
    PLANTED.get() == Some(mutant)
}

/// Whether any fault is enabled in this thread. Always false in shipping builds.
#[doc(hidden)]
#[inline(always)]
pub fn is_any_planted() -> bool {
    #[cfg(feature = "mutants")]
    return PLANTED.get().is_some();
    #[cfg(not(feature = "mutants"))]
    false
}

/// Enables a fault in this thread, replacing any earlier one. `None` disables it.
#[cfg(feature = "mutants")]
pub fn plant(mutant: Option<Mutant>) {
    PLANTED.set(mutant);
}

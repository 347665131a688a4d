//! Faults planted in the shipping code, to see that the simulation finds them.
//!
//! A plant is a word in a condition: `if drained || mutant::is(Mutant::AttachWithoutDrain)`. Without the feature
//! `mutants`, which nothing but the crate `tests` turns on, and only when it is asked to, [`is`] is `false` when the
//! code is compiled, and nothing of a plant is left. With it, one fault at a time is planted in a thread.

macro_rules! mutants {
    ($($name:ident: $rule:literal, $at:literal, $about:literal;)*) => {
        /// A fault: the rule that it breaks, and how.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $(#[doc = concat!($rule, ", in `", $at, "`: ", $about, ".")] $name,)*
        }

        impl Mutant {
            /// All of them, rule by rule.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The rule that it breaks, or `raft`.
            pub fn rule(self) -> &'static str {
                match self { $(Self::$name => $rule,)* }
            }

            /// Where it is planted.
            pub fn at(self) -> &'static str {
                match self { $(Self::$name => $at,)* }
            }

            /// What goes wrong.
            pub fn about(self) -> &'static str {
                match self { $(Self::$name => $about,)* }
            }
        }
    };
}

mutants! {
    SkipAttachCheck: "R1", "replica/attach", "a replica takes requests of an attach that is over";
    SkipCopyCheck: "R1", "replica/attach", "a replica takes copies that were ordered under an attach that is over";
    AttachWithoutDrain: "R1", "replica/attach", "an attach is answered while older writes are with the disk";
    EpochNotStored: "R1", "replica/attach", "an attach is answered without its epoch on the disk";
    EpochReused: "R1", "metadata/state", "a gateway that comes back gets the epoch that it had";
    AckBeforeCommit: "R2", "mirror/foreground/context", "a write is acknowledged before an evicted member's removal is committed";
    IgnoreDoubt: "R2", "mirror/in_sync", "writes do not require a replica whose addition is in doubt";
    RefusalCountsAsDone: "R2", "mirror/foreground/write", "a write that a member refused counts as completed there";
    SetKeepsVersion: "R2", "metadata/state", "a set changes, and its version does not";
    StaleSetChange: "R2", "metadata/state", "a set is changed by an old session, from a version that is over";
    RemovedUnflushed: "R2", "mirror/in_sync", "a removal is proposed before the survivors have flushed";
    TooFewMembers: "R2", "mirror/in_sync", "writes are acknowledged below min-in-sync";
    ForgottenRead: "R2", "mirror/foreground/read", "a read in flight to an evicted member is not resent";
    ReplyAfterLease: "R3", "volume/session", "answers are passed on when the lease is over";
    GrantNotNoted: "R3", "control/core", "the leader does not note a lease that it is about to grant";
    NewLeaderForgets: "R3", "control/lease", "a new leader takes it that nobody before it has granted anything";
    TakeOverInLease: "R3", "mirror/take_over/opening", "a new owner does not wait for the previous owner's lease to end";
    ServedWithoutOne: "R3", "mirror/reconcile", "regions are served while an absent member could still be their repair source";
    ReadBeforeRemoval: "R3", "mirror/take_over/decide", "reads are served before a missing member's removal is committed";
    ReadJoining: "R3", "mirror/foreground/read", "a joining replica is read";
    WritesShareLocks: "R4", "mirror/foreground/requests", "writes take shared locks";
    UnlockEarly: "R4", "mirror/foreground/write", "a write is unlocked before a joining replica has answered it";
    EqualiseWithoutLock: "R4", "mirror/repair/equaliser", "a region is equalised without its lock";
    AbortAtOnce: "R4", "volume/session", "an abort is answered at once, whatever becomes of the request";
    ReleasedTwice: "R4", "mirror/foreground/requests", "a read's lock is released twice";
    DirtyWithoutSync: "R5", "replica/dirty_log", "a region is changed when its dirty bit is written but not synced";
    CleanAsBoolean: "R6", "mirror/dirty, replica/dirty_log", "a dirty bit is cleared regardless of the flush number";
    CleanWithoutAll: "R6", "mirror/dirty", "dirty bits are cleared while a replica is out of sync";
    CleanUnsettled: "R6", "mirror/dirty", "dirty bits are cleared before reconciliation is done";
    ClearUnannounced: "R6", "mirror/dirty", "a dirty-bitmap clear covers regions that the previous one did not announce";
    TrustOldImage: "R6", "mirror/replicas/attach", "a rolled-back replica is treated as merely restarted";
    EqualisedStaysDirty: "R6", "mirror/repair/equaliser", "an equalised region stays dirty for ever";
    CompareSums: "R7", "replica/repair", "replicas compare their stored sums, not what is on their disks";
    ListBeforeBarrier: "R7", "mirror/resync", "dirty regions are listed while writes that bypassed the joining replica are in flight";
    JoinBeforeItCounts: "R7", "mirror/replicas/join", "a joining replica is proposed while writes are acknowledged without it";
    JoinWithoutFlush: "R7", "mirror/resync", "a joining replica is proposed before it has flushed";
    AbsenceForgotten: "R7", "mirror/replicas/slot", "writes that an absent replica misses are not recorded";
    LossUnseen: "R7", "mirror/replicas/join", "a restarted replica is assumed to have lost nothing";
    JoinIgnoresItsOwn: "R7", "mirror/resync", "a join ignores the joining replica's own dirty regions";
    KeepTargetOfLateCopy: "R7", "mirror/repair/copier", "a replica keeps its attach while a copy to it may still arrive";
    ServeUnsettled: "R8", "mirror/foreground/admission", "dirty regions are served before they are reconciled";
    KeepRestarted: "R8", "mirror/take_over/decide", "take-over keeps restarted members as if they were intact";
    GoOnWithRestarted: "R8", "mirror/take_over/decide", "take-over does not wait for missing replicas when all others have restarted";
    ReleaseToOlder: "R8", "mirror/take_over/decide", "an awaited replica that left before a member restarted is used as a repair source";
    LostBaseForgotten: "R8", "mirror/reconcile", "regions are not blocked again when an awaited replica is lost again";
    AccountedUnseen: "R8", "replica/dirty_log", "what became suspect after a session had looked counts as accounted for";
    StoreSetEarly: "R8", "mirror/in_sync", "members store a set version that raft has not committed";
    OneLeftOut: "R8", "mirror/take_over/decide", "take-over drops a member that has lost nothing";
    SilentLoss: "R8", "mirror/coordinator", "the loss of every cache is not reported to initiators";
    FlushAtOnce: "R9", "replica/flush", "a flush is answered before anything has been synced for it";
    FuaIgnored: "R9", "replica/io", "a durable write is answered like any other";
    ReplayNothing: "R9", "mirror/take_over/decide", "the replay buffer is not replayed";
    ReplayNotBelieved: "R9", "mirror/replay", "data loss is reported although the replay buffer is complete";
    KeptTooShort: "R9", "mirror/replay", "a write leaves the replay buffer once one member has flushed it";
    LastMemberCaches: "R9", "mirror/in_sync", "the last member's writes are acknowledged before they are durable";
    SumsUnchecked: "R10", "replica/io, mirror/foreground/read", "nobody compares what was read with its sums";
    AllocatedAhead: "R10", "replica/flush", "an allocation goes to the disk along with its data";
    DistrustedTaken: "R10", "replica/repair", "a block that was taken over as bad may be taken for right";
    TornMapIsAllBad: "R10", "replica/layout", "a page of the map that is bad in part is bad as a whole";
    BadMapReadsAsZeroes: "R10", "replica/map", "blocks under a bad page of the map read as zeroes";
    OldContentsTrusted: "R10", "replica/format", "blocks under a lost layout 4 map page may get new checksums";
    PunchBeforeMap: "R10", "replica/release", "layout 4 discards a block that the map on the disk still allocates";
    BadMapUntold: "R10", "replica/flush", "nobody is told that a page of the map was found bad";
    FirstBadCopyIsAll: "R10", "mirror/foreground/read", "a block that is bad on one member counts as bad on all";
    LogNeverCut: "R11", "raft/core", "the log is never cut";
    ActOnOldNews: "R12", "control/core", "a node makes what its log says before it knows that this still holds";
    SendBeforePersist: "raft", "raft/core", "votes and acknowledgements are sent before they are on the disk";
    SnapshotForgets: "raft", "metadata/snapshot", "a machine made from a snapshot does not know what was answered";
}

/// Whether this fault is planted. Never, in what is shipped.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is(_: Mutant) -> bool {
    false
}

#[cfg(feature = "mutants")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Whether this fault is planted in this thread.
#[cfg(feature = "mutants")]
pub fn is(mutant: Mutant) -> bool {
    PLANTED.get() == Some(mutant)
}

/// Plants a fault in this thread in place of the one that was there, or none.
#[cfg(feature = "mutants")]
pub fn plant(mutant: Option<Mutant>) {
    PLANTED.set(mutant);
}

//! The checks that can fail a simulator run.

macro_rules! checkers {
    ($($name:ident: $about:literal;)*) => {
        /// One of the checks of a run.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Checker {
            $(#[doc = concat!($about, ".")] $name,)*
        }

        impl Checker {
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The property that the check enforces.
            pub fn about(self) -> &'static str {
                match self { $(Self::$name => $about,)* }
            }
        }
    };
}

checkers! {
    Register: "each sector behaves as one register: no read returns an older value or misses an acknowledged write, \
        aborted writes have no effect, and data that was flushed or read survives the loss of every cache";
    Fenced: "R1: a replica serves no request of an attach older than one that it has answered";
    Drained: "R1: no older write is in flight when an attach is answered";
    Epochs: "R1: epochs increase, and none is issued twice";
    Acknowledged: "R2: an acknowledged write is on every replica of the committed in-sync set";
    Refused: "R2: a write fails only if every in-sync replica's disk refused it, and a read is never refused";
    SetVersions: "R2: an in-sync set is never empty, changes only with its version, and is valid when proposed";
    Redundancy: "R2: a replica leaves a mirror only once it is replaced and out of the set";
    ReplyUnderLease: "R3: no reply is sent without a lease";
    Leases: "R3: no older lease is valid when a newer session relies on its expiry, or at a rollback (S10)";
    Answered: "R4: every request is answered once, and before its session is closed";
    Ordered: "R4: a link's requests reach the node in their order, whichever connections carry them";
    DirtyFirst: "R5: nothing changes a region on a disk before its dirty bit is durable there";
    CleanMeansEqual: "R6: where replicas differ, the region is dirty on one of them; after healing, none differ";
    Entered: "R7: a replica that joins the in-sync set holds every acknowledged write, and flushed writes durably";
    MetadataOld: "R8: the metadata is reported as rolled back only if it was";
    Durable: "R9: these are on the medium: flushed writes, FUA writes, the last in-sync replica's writes, and writes \
        acknowledged before an eviction";
    PowerOn: "R9: a session that has reconciled never reports the loss of writes that it acknowledged, and no \
        session reports a loss after clean stops or kills (R8)";
    Replay: "R9: a partner does not replace a live owner whose replay buffer has the only copy of acknowledged writes";
    InventedData: "R10: a read returns only data that was written, and no other data gets a checksum";
    Medium: "R10: a block fails to read, or is marked bad, only if it may be lost on every in-sync replica";
    Allocated: "R10: a block that is allocated on the medium has its data there";
    NamedFirst: "W2: in layout 7, a durable record names a block before it is overwritten";
    OldContents: "R10: a disk's earlier contents, and its contents after a discard, never count as data";
    Bounds: "R11: requests, copies, connections, messages and logs are bounded";
    Waits: "R12: no request waits forever once all faults have healed; after an outage, a mirror waits as long as R8 says";
    Quiet: "R8: a fault-free hand-over or reopen loses no replica and no data";
    Files: "R12: replica files are created only for an existing volume, and can be opened";
    DirtyLeft: "no region is dirty once all faults have healed";
    Growth: "R13: a volume never shrinks, and grows only once each mirror has the storage; a replica's disk grows only \
        while the replica is drained and flushed";
    SnapshotChanged: "S5, S8, S11: every replica and every reader has the same bytes of a snapshot, for as long as it exists";
    SnapshotMoment: "S2, S4: a snapshot has every write acknowledged before its request and none submitted after its \
        completion; with any write, it has all that were acknowledged before that one began, in every mirror of its group";
    SnapshotServed: "S8: an in-sync replica serves every snapshot, and a read fails only on a damaged block";
    Sealed: "S3, S7, S12: every in-sync replica's watermark covers the completed snapshots, and its medium holds them";
    Changes: "a changed-block list has every block in which its two snapshots differ";
    Catalogues: "S3, S4, S9: no change is pending beyond its session, a group completes at once, and an origin stays, as \
        does the snapshot of a backup job";
    Areas: "S9, S12: no slot is leaked or owned twice, replicas share the same versions, deletion works in a full pool, \
        and the last deletion removes the area";
    Atomic: "COMPARE AND WRITE is atomic across nexuses and owners, and writes nothing if it reports a miscompare";
    Reservations: "reservations are in raft before they are answered, only the owner changes them, and no report is stale";
    Preempted: "once a preemption is answered, no write of an excluded host is in flight or succeeds";
    Ghost: "a write that a host has repeated on its other path or on a new controller never overwrites a later one";
    Repeated: "a write that a gateway repeats never runs again after another write to its sector";
    Reconnected: "R4: an NVMe host's new controller serves no I/O while the device has requests of its earlier one";
    Forwarded: "through either gateway, a command fails only as its reservation says, COMPARE AND WRITE never meets its \
        own write, and no session outlives its link within one epoch";
    Follows: "an owner follows its host, but never while two hosts are admitted, and not back and forth";
    MembersAgree: "raft members that have applied the same entries have the same state";
    Voters: "the voters change by joint consensus, have caught up, replace a dead voter, and settle after healing";
    Removed: "a removed member held no replica, its messages are refused, and its id is not reused";
    Raft: "no raft member stops with an error, sends an invalid message, forgets its term, or leads without a committed entry";
    Assertion: "the code's own assertions hold";
}

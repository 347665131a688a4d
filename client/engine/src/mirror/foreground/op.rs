//! An open request: its command, and how far it has come.

use proto_base::id::FlushNo;
use proto_base::mutant::{self, Mutant};
use rustc_hash::FxHashMap;

use super::command::Command;
use super::holes::Confirmation;
use super::query::Query;
use super::read::Read;
use super::write::Write;
use crate::mirror::replay;

/// Open requests by id. Code whose outputs depend on their order must sort them.
pub type Ops = FxHashMap<u64, Op>;

#[derive(Debug)]
pub enum Stage {
    /// Waiting for admission.
    Queued,
    /// Waiting for its range lock.
    Locking,
    Reading(Read),
    Confirming(Box<Confirmation>),
    Writing(Write),
    Querying(Query),
    /// Waiting for this flush on every required replica.
    Flushing(FlushNo),
    /// Waiting for the equaliser.
    Comparing,
}

#[derive(Debug)]
pub struct Op {
    pub command: Command,
    pub stage: Stage,
    /// The write has been sent, perhaps under attaches that have ended, so parts of it may be on
    /// disk.
    pub had_effect: bool,
    /// An abort arrived after the request had been sent.
    pub aborted: bool,
    /// What the write had sent when the last member was lost, until its regions are reconciled
    /// (R10).
    pub interrupted: Option<Box<replay::Write>>,
}

impl Op {
    pub fn new(command: Command) -> Self {
        Self {
            command,
            stage: Stage::Queued,
            had_effect: false,
            aborted: false,
            interrupted: None,
        }
    }

    pub fn is_queued(&self) -> bool {
        matches!(self.stage, Stage::Queued)
    }

    pub fn read(&self) -> Option<&Read> {
        if let Stage::Reading(read) = &self.stage {
            Some(read)
        } else {
            None
        }
    }

    pub fn write(&self) -> Option<&Write> {
        if let Stage::Writing(write) = &self.stage {
            Some(write)
        } else {
            None
        }
    }

    /// Starts the request again. Nothing that was sent for it counts.
    pub fn restart(&mut self) {
        if self.write().is_some() && !mutant::is(Mutant::OpenWriteNotReplayed) {
            let Command {
                block,
                count,
                generation,
                ..
            } = self.command;
            let write = |payload| {
                Box::new(replay::Write {
                    block,
                    count,
                    payload,
                    generation,
                })
            };
            self.interrupted = self.command.payload().map(write);
        }
        self.stage = Stage::Queued;
        self.command.forget_merge();
    }

    /// The replica's replies no longer count (R2).
    pub fn on_evicted(&mut self, slot: usize) {
        match &mut self.stage {
            Stage::Reading(read) => read.on_evicted(slot),
            Stage::Confirming(confirmation) => confirmation.on_evicted(slot),
            Stage::Writing(write) => write.on_evicted(slot),
            Stage::Querying(query) => query.on_evicted(slot),
            _ => {}
        }
    }
}

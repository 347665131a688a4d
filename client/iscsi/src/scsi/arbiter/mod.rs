//! The export layer's arbiter in SCSI's types, for a driver that has its own device and raft log.
//! The arbiter orders the requests of all nexuses of a logical unit, as a state machine without
//! I/O.

use std::ops::Range;

pub use client_export::arbiter::{Ask, Request, Update};
use client_export::{Host, arbiter as export};
use proto_cluster::cluster::{NexusId, ScsiOptions, UnitRecord};

use super::unit::{Nexus, Reply};
use crate::block::{BlockOutcome, BlockRequest};

/// An input to the arbiter. `nexus` is a number from [`Arbiter::attach`], and `tag` is the nexus's
/// own.
#[derive(Debug)]
pub enum Input {
    Submit {
        nexus: u64,
        tag: u64,
        request: Request,
    },
    /// As with a device, a request that may already have an effect runs to completion.
    Abort {
        nexus: u64,
        tag: u64,
    },
    /// The nexus is lost.
    Detach {
        nexus: u64,
    },
    /// The device has completed a request.
    Completed {
        id: u64,
        outcome: BlockOutcome,
    },
    /// The answer to [`Output::Store`]: false if the cluster's feature level is too low to store a
    /// record.
    Stored(bool),
    /// The answer to [`Output::Sleep`].
    Wake {
        id: u64,
    },
    ReadOnly(bool),
    /// Each target port's portal group tag, and whether it is optimised.
    Ports(Vec<(u16, bool)>),
}

/// An action for the arbiter's driver. The nexus 0 is the logical unit itself.
#[derive(Debug)]
pub enum Output {
    Submit {
        nexus: u64,
        id: u64,
        request: BlockRequest,
    },
    Query {
        nexus: u64,
        id: u64,
        bytes: Range<u64>,
    },
    Abort {
        nexus: u64,
        id: u64,
    },
    /// Commit this record under the session's epoch. Never answer while the result is in doubt.
    Store(UnitRecord),
    /// No longer produced.
    Sleep {
        id: u64,
        until: u64,
    },
    /// A request has ended: with an outcome for its operation, or with the reply that ends its
    /// command.
    Ended {
        nexus: u64,
        tag: u64,
        result: Result<BlockOutcome, Reply>,
    },
}

/// The state machine. Drive it with [`step`](Self::step).
pub struct Arbiter(export::Arbiter);

impl Arbiter {
    /// A logical unit with the options that came with the volume's session.
    pub fn new(options: ScsiOptions) -> Self {
        Self(export::Arbiter::new(options))
    }

    /// Connects a new nexus to the logical unit, and returns its number.
    pub fn attach(&mut self, nexus: &mut Nexus, id: NexusId) -> u64 {
        nexus.connect(self.0.connect(Host::Iscsi(id)));
        nexus.session.number()
    }

    /// See [`export::Input::AdvanceRecord`].
    #[doc(hidden)]
    pub fn advance_record(&mut self, out: &mut Vec<Output>) {
        self.run(export::Input::AdvanceRecord, out);
    }

    #[doc(hidden)]
    pub fn is_advancing(&self) -> bool {
        self.0.is_advancing()
    }

    #[doc(hidden)]
    pub fn record_stamp(&self) -> u64 {
        self.0.record_stamp()
    }

    /// Handles an input. No decision depends on the time.
    pub fn step(&mut self, _now: u64, input: Input, out: &mut Vec<Output>) {
        let input = match input {
            Input::Submit {
                nexus,
                tag,
                request,
            } => export::Input::Submit {
                session: nexus,
                tag,
                request,
            },
            Input::Abort { nexus, tag } => export::Input::Abort {
                session: nexus,
                tag,
            },
            Input::Detach { nexus } => export::Input::Disconnect { session: nexus },
            Input::Completed { id, outcome } => export::Input::Completed { id, outcome },
            Input::Stored(is_stored) => export::Input::Stored(is_stored),
            Input::ReadOnly(read_only) => export::Input::ReadOnly(read_only),
            Input::Ports(ports) => export::Input::Ports(ports),
            Input::Wake { .. } => return,
        };
        self.run(input, out);
    }

    fn run(&mut self, input: export::Input, out: &mut Vec<Output>) {
        let mut outputs = Vec::new();
        self.0.step(input, &mut outputs);
        for output in outputs {
            out.push(match output {
                export::Output::Submit {
                    session,
                    id,
                    request,
                } => Output::Submit {
                    nexus: session,
                    id,
                    request,
                },
                export::Output::Query { session, id, bytes } => Output::Query {
                    nexus: session,
                    id,
                    bytes,
                },
                export::Output::Abort { session, id } => Output::Abort { nexus: session, id },
                export::Output::Store(record) => Output::Store(record),
                export::Output::Ended {
                    session,
                    tag,
                    result,
                } => Output::Ended {
                    nexus: session,
                    tag,
                    result: result.map_err(Reply::from),
                },
                // A nexus collects its unit attentions with its next command.
                export::Output::Notify { .. } => continue,
            });
        }
    }
}

#[cfg(test)]
mod tests;

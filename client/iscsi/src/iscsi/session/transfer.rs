//! Write data transfer (RFC 7143 §4.2.5.2): receive buffers, target transfer tags, and the checks
//! on immediate, unsolicited and solicited data. The progress of each transfer is kept in its
//! [`Task`].

use proto_frame::runtime::buffer;
use proto_frame::runtime::workers::LARGE_BYTES;

use crate::iscsi::login::{OUR_MAX_BURST, Parameters};
use crate::iscsi::pdu::NO_TAG;
use crate::iscsi::pdu::request::{Command, DataOut};
use crate::iscsi::task::Task;
use crate::scsi::sense::Sense;

/// Allocates target transfer tags, for R2Ts, pings and text exchanges.
pub(super) struct TransferTags {
    next: u32,
}

impl TransferTags {
    pub(super) fn new() -> Self {
        Self { next: 1 }
    }

    /// The tag that [`allocate`](Self::allocate) returns next.
    pub(super) fn peek(&self) -> u32 {
        self.next
    }

    pub(super) fn allocate(&mut self) -> u32 {
        let following = match self.next.wrapping_add(1) {
            NO_TAG => 1,
            following => following,
        };
        std::mem::replace(&mut self.next, following)
    }
}

/// With fewer tasks than this, a large write gets its whole buffer at once, so that its immediate
/// data is not copied later.
pub(super) const MAX_WHOLE_BUFFERS: usize = 16;

/// The buffer for a command's `len` bytes of immediate data, with room for any unsolicited data
/// that follows.
pub(super) fn command_buffer(
    command: &Command,
    len: usize,
    has_room: bool,
    parameters: &Parameters,
) -> Vec<u8> {
    if has_room && len >= LARGE_BYTES && command.expected_len <= OUR_MAX_BURST {
        return buffer::take(len.max(command.expected_len as usize));
    }
    let first_burst = command.expected_len.min(parameters.first_burst) as usize;
    buffer::take(if command.last {
        len
    } else {
        len.max(first_burst)
    })
}

/// Lends the task's buffer to the receiver if this segment continues it, which avoids a copy.
pub(super) fn lend_buffer(task: &mut Task, data_out: &DataOut, len: usize) -> Option<Vec<u8>> {
    let continues = data_out.offset as usize == task.data.len()
        && task.data.len() + len <= task.wanted as usize;
    (continues && !task.lent).then(|| {
        task.lent = true;
        std::mem::take(&mut task.data)
    })
}

/// Whether a command carries or announces unsolicited data that the negotiated parameters forbid.
pub(super) fn has_forbidden_data(command: &Command, len: usize, parameters: &Parameters) -> bool {
    let allowed = if command.write {
        command.expected_len.min(parameters.first_burst)
    } else {
        0
    };
    (len > 0 && !parameters.immediate_data)
        || len > allowed as usize
        || (command.write && !command.last && parameters.initial_r2t)
}

/// Checks the header of a Data-Out with `len` bytes and records its arrival. An error leaves the
/// task unchanged.
pub(super) fn accept(
    task: &mut Task,
    data_out: &DataOut,
    len: u32,
    parameters: &Parameters,
) -> Result<(), Sense> {
    match data_out.ttt {
        NO_TAG => accept_unsolicited(task, data_out, len, parameters),
        _ => accept_solicited(task, data_out, len),
    }
}

/// Unsolicited data must arrive in order, within the first burst and the expected length.
fn accept_unsolicited(
    task: &mut Task,
    data_out: &DataOut,
    len: u32,
    parameters: &Parameters,
) -> Result<(), Sense> {
    if !task.more_unsolicited {
        return Err(Sense::UNSOLICITED_DATA);
    }
    if data_out.offset != task.unsolicited || data_out.data_sn != task.data_sn {
        return Err(Sense::DATA_LOST);
    }
    let limit = parameters.first_burst.min(task.command.expected_len);
    if u64::from(task.unsolicited) + u64::from(len) > u64::from(limit) {
        return Err(Sense::DATA_AMOUNT);
    }
    task.unsolicited += len;
    task.data_sn = task.data_sn.wrapping_add(1);
    task.more_unsolicited = !data_out.last;
    Ok(())
}

/// Solicited data must answer the oldest outstanding R2T, in order, and end exactly where the R2T
/// ends.
fn accept_solicited(task: &mut Task, data_out: &DataOut, len: u32) -> Result<(), Sense> {
    let r2t = task
        .r2ts
        .front_mut()
        .filter(|r2t| r2t.ttt == data_out.ttt)
        .ok_or(Sense::UNSOLICITED_DATA)?;
    if data_out.offset != r2t.offset + r2t.received || data_out.data_sn != r2t.data_sn {
        return Err(Sense::DATA_LOST);
    }
    let end = u64::from(r2t.received) + u64::from(len);
    if end > u64::from(r2t.len) || data_out.last != (end == u64::from(r2t.len)) {
        return Err(Sense::DATA_AMOUNT);
    }
    r2t.received += len;
    r2t.data_sn = r2t.data_sn.wrapping_add(1);
    if data_out.last {
        task.r2ts.pop_front();
    }
    Ok(())
}

//! Asks an open volume which of its parts hold data.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use client_block::allocation::Allocation;
use client_block::block::{BlockOutcome, CompletionSink};
use tokio::sync::oneshot;

use super::{Error, VolumeHandle};

struct Answer(Cell<Option<oneshot::Sender<BlockOutcome>>>);

impl CompletionSink for Answer {
    fn complete(&self, _: u64, outcome: BlockOutcome) {
        if let Some(answer) = self.0.take() {
            // The caller may have cancelled the query.
            let _ = answer.send(outcome);
        }
    }
}

impl VolumeHandle {
    /// Which parts of a range of bytes are mapped. The result may cover only the start of the
    /// range, or nothing.
    ///
    /// # Errors
    /// An invalid range, or the reason why the session ended.
    pub async fn allocation(&self, bytes: Range<u64>) -> Result<Allocation, Error> {
        if bytes.end > self.size() {
            let len = bytes.end.saturating_sub(bytes.start);
            return Err(Error::OutOfRange {
                offset: bytes.start,
                len,
                size: self.size(),
            });
        }
        if bytes.is_empty() {
            return Ok(Allocation::default());
        }
        let asked = self.run_local(move |volume| {
            let (answer, outcome) = oneshot::channel();
            volume.queue.device.query_allocation(
                &(Rc::new(Answer(Cell::new(Some(answer)))) as Rc<_>),
                0,
                bytes,
            );
            outcome
        });
        match asked.await? {
            Ok(BlockOutcome::Done(pieces)) => Ok(Allocation::from_pieces(&pieces)),
            Ok(_) => Ok(Allocation::default()),
            Err(_) => Err(self.shared.end_reason().await),
        }
    }
}

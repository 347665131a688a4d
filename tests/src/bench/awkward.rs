//! What users meet and figures of the usual kind leave out: awkward shapes, a slow replica, the discard of a whole volume.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use cli::bench::over_iscsi;
use cli::bench::shape;
use client::block::SECTOR;
use client::initiator::Session;
use client::scsi::unit::MAX_UNMAP_BLOCKS;
use rustix::process::Signal;

use super::peers::{Md99, signal};
use super::results::medians;
use super::run::{Length, MD99, Run, say, shape};

/// How long a slow node stands still each time: as if it were in another data centre, or had a disk with seeks, or one that
/// is about to fail.
const STANDS: [Duration; 3] = [Duration::from_millis(1), Duration::from_millis(8), Duration::from_millis(100)];
/// How long it runs in between.
const RUNS: Duration = Duration::from_micros(100);
/// Bytes of the volume that is discarded; its beginning has been written.
const DISCARDED: u64 = 100 << 30;

/// A process that is slow as long as this value lives.
struct Slow {
    end: mpsc::Sender<()>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Slow {
    fn make(pid: u32, stands: Duration) -> Self {
        let (end, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            while ended.recv_timeout(RUNS) == Err(RecvTimeoutError::Timeout) {
                signal(pid, Signal::STOP);
                thread::sleep(stands);
                signal(pid, Signal::CONT);
            }
        });
        Self { end, thread: Some(thread) }
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        // Neither fails: the thread only sleeps and signals until it hears this.
        let _ = self.end.send(());
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl Run<'_> {
    /// The named shapes that are not among the usual ones.
    pub(super) async fn awkward(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let pids = md99.pids()?;
        let mut rounds = Vec::new();
        for number in 1..=options.rounds.min(3) {
            say(&format!("awkward shapes, round {number}"));
            for shape in shape::named().into_iter().skip(shape::usual().len()) {
                let round = self.watched(&md99.portal, &pids, &shape, options.region).await?;
                rounds.push((shape.name, MD99.into(), round.figures, round.counts.errors));
            }
        }
        self.results.measured.extend(medians(&rounds));
        self.discard(md99).await
    }

    /// Reads while one node of three answers late.
    pub(super) async fn slow_replica(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let pid = md99.pid("node-2")?;
        let mut rounds = Vec::new();
        for number in 1..=options.rounds.min(3) {
            say(&format!("reads beside a slow node, round {number}"));
            for stands in [None].into_iter().chain(STANDS.map(Some)) {
                let _slow = stands.map(|stands| Slow::make(pid, stands));
                let target = stands.map_or("no slow node".into(), |stands| format!("a node is {stands:?} late"));
                for shape in [shape("randread1"), shape("randread32")] {
                    let round = self.load(&md99.portal, &shape, options.region, Length::Time(options.time / 2)).await?;
                    rounds.push((shape.name, target.clone(), round.figures, round.counts.errors));
                }
            }
        }
        self.results.measured.extend(medians(&rounds));
        Ok(())
    }

    /// As mkfs does it: from end to end, as much at a time as the target takes.
    async fn discard(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let written = self.options.region;
        let portal = md99.volume("discarded", DISCARDED, &[])?;
        self.fill(&portal, written).await?;
        let session = Session::connect(portal.addr, &over_iscsi::options(&portal, 0)).await?;
        let began = Instant::now();
        for lba in (0..DISCARDED / SECTOR).step_by(MAX_UNMAP_BLOCKS as usize) {
            session.unmap(lba, MAX_UNMAP_BLOCKS).await?;
        }
        session.sync_cache().await?;
        let (gib, mib, seconds) = (DISCARDED >> 30, written >> 20, began.elapsed().as_secs_f64());
        self.results.notes.push(format!("A discard of {gib} GiB, of which {mib} MiB were written: {seconds:.2} s."));
        Ok(session.logout().await?)
    }
}

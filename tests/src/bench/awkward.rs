//! Cases that standard benchmarks omit: awkward request shapes, a slow replica and the discard of a
//! whole volume.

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

/// Lengths of a slow node's pauses. They imitate a remote data centre, a rotating disk and a
/// failing disk.
const PAUSES: [Duration; 3] = [
    Duration::from_millis(1),
    Duration::from_millis(8),
    Duration::from_millis(100),
];
/// How long the slow node runs between pauses.
const RUNS: Duration = Duration::from_micros(100);
/// Size of the discarded volume in bytes. Only its start has been written.
const DISCARDED: u64 = 100 << 30;

/// Slows a process down until dropped.
struct Slow {
    end: mpsc::Sender<()>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Slow {
    fn make(pid: u32, pause: Duration) -> Self {
        let (end, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            while ended.recv_timeout(RUNS) == Err(RecvTimeoutError::Timeout) {
                signal(pid, Signal::STOP);
                thread::sleep(pause);
                signal(pid, Signal::CONT);
            }
        });
        Self {
            end,
            thread: Some(thread),
        }
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        // Neither call can fail: the thread only sleeps and sends signals until it gets this
        // message.
        let _ = self.end.send(());
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

impl Run<'_> {
    /// Measures the named shapes that are not in the default set.
    pub(super) async fn awkward(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let pids = md99.pids()?;
        let mut rounds = Vec::new();
        for number in 1..=options.rounds.min(3) {
            say(&format!("awkward shapes, round {number}"));
            for shape in shape::named().into_iter().skip(shape::usual().len()) {
                let figures = self
                    .round(&md99.portal, &pids, &shape, options.region)
                    .await?;
                rounds.push((shape.name, MD99.into(), figures));
            }
        }
        self.results.measured.extend(medians(&rounds));
        self.discard(md99).await
    }

    /// Measures reads while one of three nodes is slow.
    pub(super) async fn slow_replica(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let pid = md99.pid("node-2")?;
        let mut rounds = Vec::new();
        for number in 1..=options.rounds.min(3) {
            say(&format!("reads beside a slow node, round {number}"));
            for pause in [None].into_iter().chain(PAUSES.map(Some)) {
                let _slow = pause.map(|pause| Slow::make(pid, pause));
                let target = pause.map_or("no slow node".into(), |pause| {
                    format!("a node is {pause:?} late")
                });
                for shape in [shape("randread1"), shape("randread32")] {
                    let round = self
                        .load(
                            &md99.portal,
                            &shape,
                            options.region,
                            Length::Time(options.time / 2),
                        )
                        .await?;
                    rounds.push((shape.name, target.clone(), round.figures));
                }
            }
        }
        self.results.measured.extend(medians(&rounds));
        Ok(())
    }

    /// Discards a whole volume as mkfs does, in the largest requests that the target accepts.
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
        let gib = DISCARDED >> 30;
        let mib = written >> 20;
        let seconds = began.elapsed().as_secs_f64();
        self.results.notes.push(format!(
            "A discard of {gib} GiB, of which {mib} MiB were written: {seconds:.2} s."
        ));
        Ok(session.logout().await?)
    }
}

//! Generates load over iSCSI or NVMe/TCP. Each thread drives several sessions, without an async
//! runtime. For NVMe/TCP, a session is an I/O queue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use client_block::block::SECTOR;
use client_iscsi::initiator::Options;
use client_iscsi::initiator::lane::{self as iscsi, Io};
use client_nvme::initiator as nvme;
use rustix::time::{ClockId, clock_gettime};

use super::figures::Recorder;
use super::lane::{Lane, Verdict};
use super::shape::{Requests, Shape};
use super::target::{Portal, Round, lock};
use crate::failure::{Failure, Outcome};

/// How long to wait for requests in flight at the end of a round.
pub const DRAIN: Duration = Duration::from_secs(60);
/// Replaces [`DRAIN`] after a stop signal.
pub const DRAIN_STOPPED: Duration = Duration::from_secs(2);
/// A round ends after this many errors.
pub const MAX_ERRORS: u64 = 1000;
/// A login fails after this many redirects.
const MAX_REDIRECTS: u8 = 4;

/// The parameters of one round.
#[derive(Clone, Debug)]
pub struct Plan<'a> {
    /// The workload.
    pub shape: &'a Shape,
    /// The size of the tested region, which starts at offset 0.
    pub region: u64,
    /// Concurrent sessions.
    pub sessions: usize,
    /// The round's length.
    pub time: Duration,
    /// If set, the round ends after this many bytes instead of after `time`.
    pub total: Option<u64>,
    /// The seed for offsets and data.
    pub seed: u64,
    /// The sampling interval of the time series.
    pub interval: Duration,
    /// Set when the user asks to stop.
    pub stop: &'a Arc<AtomicBool>,
}

impl Plan<'_> {
    /// The maximum number of requests in the round.
    pub fn limit(&self) -> u64 {
        self.total
            .map_or(u64::MAX, |total| total.div_ceil(self.shape.block_size))
    }
}

/// The state of one queue slot.
#[derive(Clone, Copy)]
pub struct Slot {
    /// The request in flight.
    pub io: Io,
    /// When the request was issued.
    pub since: Instant,
    /// Whether the request is a read.
    pub read: bool,
    /// Whether the flush that follows a write is in flight.
    pub flushing: bool,
}

/// This thread's CPU time so far.
pub fn cpu_seconds() -> f64 {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}

/// Logs in, runs one round and logs out. Sessions are assigned to portals round-robin, but the
/// queues of NVMe/TCP all use the first portal.
///
/// # Errors
/// If a login fails.
pub async fn run(portals: &[Portal], plan: &Plan<'_>) -> Outcome<Round> {
    let mut rng = crate::load::Rng::new(plan.seed);
    let pattern: Vec<u8> = (0..8192).flat_map(|_| rng.draw().to_le_bytes()).collect();
    let depth = plan.shape.queue_depth;
    let bytes = plan.shape.block_size as usize;
    if let Some(portal) = portals.first()
        && let Some(options) = portal.nvme_options()
    {
        let options = nvme::Options {
            io_queues: plan.sessions as u16,
            ..options
        };
        let connect = |owner| nvme::Lane::connect(owner, &options, depth, bytes, &pattern);
        let lanes = portal.at_nvme_owner(&options, connect).await?;
        let controllers: Vec<_> = lanes.iter().map(|lane| lane.controller().clone()).collect();
        let round = measure(lanes, plan);
        for controller in controllers {
            // It fails for a controller that an earlier lane shares.
            let _ = controller.shut_down().await;
        }
        return Ok(round);
    }
    let mut lanes = Vec::new();
    for (session, portal) in (0..plan.sessions).zip(portals.iter().cycle()) {
        let options = options(portal, session);
        let lane = iscsi::Lane::connect(portal.addr, &options, portal.lun, depth, bytes, &pattern);
        let (lane, _) = lane.await.map_err(|error| portal.failure(&error))?;
        lanes.push(lane);
    }
    Ok(measure(lanes, plan))
}

/// Connects once, and returns the number of the target's logical blocks and their size in bytes.
pub(crate) async fn capacity(portal: &Portal) -> Outcome<(u64, u32)> {
    if let Some(options) = portal.nvme_options() {
        let options = &options;
        let identify = |owner| async move {
            let controller = nvme::Controller::connect(owner, options).await?;
            let namespace = controller.namespace();
            controller.shut_down().await?;
            Ok((namespace.blocks, namespace.block_len))
        };
        return portal.at_nvme_owner(options, identify).await;
    }
    let lane = iscsi::Lane::connect(
        portal.addr,
        &options(portal, 0),
        portal.lun,
        1,
        SECTOR as usize,
        &[0],
    )
    .await;
    let (lane, capacity) = lane.map_err(|error| portal.failure(&error))?;
    tokio::task::block_in_place(|| lane.log_out());
    Ok((capacity.blocks, capacity.block_len))
}

/// Shares the lanes among threads, and runs one round.
fn measure<L: Lane>(lanes: Vec<L>, plan: &Plan<'_>) -> Round {
    let threads = thread::available_parallelism()
        .map_or(1, usize::from)
        .min(lanes.len());
    let mut shares: Vec<Vec<(usize, L)>> = (0..threads).map(|_| Vec::new()).collect();
    for (index, lane) in lanes.into_iter().enumerate() {
        shares[index % threads].push((index, lane));
    }
    let recorder = Mutex::new(Recorder::new(plan.interval));
    let cpu = tokio::task::block_in_place(|| {
        thread::scope(|scope| {
            let recorder = &recorder;
            let running: Vec<_> = shares
                .into_iter()
                .map(|share| {
                    scope.spawn(move || {
                        let before = cpu_seconds();
                        drive(share, plan, recorder);
                        cpu_seconds() - before
                    })
                })
                .collect();
            let cpu = running.into_iter().map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            });
            cpu.sum::<f64>()
        })
    });
    let recorder = recorder
        .into_inner()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    Round::new(recorder, Instant::now(), cpu)
}

/// The login options of one session.
pub fn options(portal: &Portal, session: usize) -> Options {
    let mut options = Options {
        max_redirects: MAX_REDIRECTS,
        ..Options::new(&portal.target)
    };
    options.initiator = "iqn.2026-11.io.md99:bench".into();
    if let Some(entry) = portal.entry.clone() {
        options.initiator = entry.initiator;
        options.chap = Some(entry.chap);
    }
    // The ISID is unique to each session and process.
    let pid = std::process::id().to_be_bytes();
    options.isid = [
        0x80,
        pid[1],
        pid[2],
        pid[3],
        (session >> 8) as u8,
        session as u8,
    ];
    options
}

fn drive<L: Lane>(share: Vec<(usize, L)>, plan: &Plan<'_>, recorder: &Mutex<Recorder>) {
    let shape = plan.shape;
    let sessions = plan.sessions as u64;
    let mut requests: Vec<Requests> = share
        .iter()
        .map(|(index, _)| Requests::new(shape, plan.region, *index as u64, sessions, plan.seed))
        .collect();
    // Each session issues its share of the requests.
    let mut left: Vec<u64> = share
        .iter()
        .map(|(index, _)| match plan.limit() {
            u64::MAX => u64::MAX,
            limit => limit / sessions + u64::from((*index as u64) < limit % sessions),
        })
        .collect();
    let mut lanes: Vec<L> = share.into_iter().map(|(_, lane)| lane).collect();
    let began = Instant::now();
    let end = match plan.total {
        None => began + plan.time,
        Some(_) => began + Duration::from_secs(24 * 3600),
    };
    let idle = Slot {
        io: Io::Flush,
        since: began,
        read: false,
        flushing: false,
    };
    let mut slots = vec![vec![idle; shape.queue_depth]; lanes.len()];
    let mut under_way = 0;
    let mut begin = |lane: &mut L, which: usize, slot: usize, state: &mut Slot, now: Instant| {
        if left[which] == 0 {
            return false;
        }
        left[which] -= 1;
        let (io, salt) = requests[which].draw();
        let read = matches!(io, Io::Read { .. });
        if !read {
            lane.content(slot)[..8].copy_from_slice(&salt.to_le_bytes());
        }
        *state = Slot {
            io,
            since: now,
            read,
            flushing: false,
        };
        lane.begin(slot, io);
        true
    };
    for (which, lane) in lanes.iter_mut().enumerate() {
        for (slot, state) in slots[which].iter_mut().enumerate() {
            under_way += u64::from(begin(lane, which, slot, state, Instant::now()));
        }
    }
    let mut ended: Vec<(usize, L::Ended)> = Vec::new();
    let mut stopped: Option<Instant> = None;
    while under_way > 0 {
        if let Err(error) = L::turn_all(&mut lanes, &mut ended) {
            let mut recorder = lock(recorder);
            recorder.failed(&error);
            recorder.gave_up(under_way);
            return;
        }
        let now = Instant::now();
        let mut recorder = lock(recorder);
        if stopped.is_none()
            && (now >= end
                || plan.stop.load(Ordering::Relaxed)
                || recorder.counts().errors >= MAX_ERRORS)
        {
            stopped = Some(now);
        }
        for (which, one) in ended.drain(..) {
            let (slot, verdict) = L::judge(one);
            let lane = &mut lanes[which];
            let state = &mut slots[which][slot];
            match verdict {
                Verdict::TryAgain(_) if stopped.is_none() => {
                    recorder.again();
                    lane.begin(slot, state.io);
                    continue;
                }
                Verdict::TryAgain(error) | Verdict::Failed(error) => recorder.failed(&error),
                Verdict::Good if shape.flush && !state.read && !state.flushing => {
                    state.flushing = true;
                    state.io = Io::Flush;
                    lane.begin(slot, Io::Flush);
                    continue;
                }
                Verdict::Good => {
                    recorder.answered(now, now - state.since, shape.block_size, state.read)
                }
            }
            if stopped.is_some() || !begin(lane, which, slot, state, now) {
                under_way -= 1;
            }
        }
        let drain = if plan.stop.load(Ordering::Relaxed) {
            DRAIN_STOPPED
        } else {
            DRAIN
        };
        if stopped.is_some_and(|stopped| now - stopped > drain) {
            recorder.gave_up(under_way);
            return;
        }
    }
    for lane in lanes {
        lane.close();
    }
}

impl Portal {
    /// Converts a session error at this portal, adding the next step.
    pub fn failure(&self, error: &client_iscsi::initiator::Error) -> Failure {
        use client_iscsi::initiator::Error;
        use client_iscsi::iscsi::login::status::{AUTHENTICATION, AUTHORIZATION};
        let failure = Failure::new(format!("{}: {error}", self.url));
        match error {
            Error::Connect { .. } | Error::LoginTimeout => {
                failure.next("check that something listens there: `cluster list-gateways` shows this cluster's portals")
            }
            Error::Login { status: AUTHENTICATION | AUTHORIZATION } => {
                failure.next("the target has an access list; for a volume of this cluster, give its name instead")
            }
            Error::Login { .. } => failure.next(format!(
                "check the target's name: `iscsi-ls iscsi://{}` lists what the portal offers",
                self.addr
            )),
            Error::Status { .. } => failure.next("check the LUN, the last number of the URL"),
            _ => failure,
        }
    }
}

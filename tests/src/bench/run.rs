//! The parts of a benchmark run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cli::bench::figures::{Figures, median};
use cli::bench::over_iscsi::{self, Plan};
use cli::bench::pids::Reading;
use cli::bench::shape::{self, Shape};
use cli::bench::target::{Portal, Round};
use rustix::process::Signal;

use super::Options;
use super::ceph::{Ceph, Store};
use super::peers::{Md99, Tgtd, signal};
use super::results::{By, Line, Results, medians};

/// The parts of a run.
pub const PARTS: [&str; 12] = [
    "disk", "rest", "stalls", "resync", "large", "compare", "awkward", "slow", "yield", "scale",
    "threads", "dirty",
];
/// The parts that run unless others are selected. They keep their replicas on a disk, and the
/// others on tmpfs.
pub const DEFAULT_PARTS: [&str; 5] = ["disk", "rest", "stalls", "resync", "large"];
/// Name of the measured cluster in the results.
pub(super) const MD99: &str = "md99";
pub(super) const TGTD: &str = "tgtd";
const FANOUT: &str = "fan-out";
pub(super) const CEPH: &str = "Ceph";
/// Sampling interval of the time series, short enough to resolve a resync.
const INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for replicas to return to sync.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
/// Minimum resync rate in MiB/s. A slower resync yields too much for its cost to be meaningful.
const RESYNC_RATE: f64 = 20.0;
/// The cluster counts as idle after this long without I/O.
const IDLE_AFTER: Duration = Duration::from_secs(12);
/// Fallback IOPS when Ceph is not installed: Ceph 16.2 with three copies behind tgt on two CPUs, in
/// memory, at depths 1 and 32.
const CEPH_MEMORY: (f64, f64) = (1094.0, 1886.0);
/// The shapes that are compared with the fan-out, as (name, bytes, queue depth).
const FANOUTS: [(&str, usize, usize); 4] = [
    ("randwrite1", 4 << 10, 1),
    ("randwrite32", 4 << 10, 32),
    ("mixed", 64 << 10, 16),
    ("seqwrite", 1 << 20, 8),
];

pub(super) struct Run<'a> {
    pub options: &'a Options,
    never: Arc<AtomicBool>,
    seed: u64,
    pub results: Results,
}

pub(super) fn say(text: &str) {
    eprintln!("bench: {text}");
}

/// Selects one figure.
type Get = fn(&Figures) -> f64;

/// When a load ends.
#[derive(Clone, Copy)]
pub(super) enum Length {
    Time(Duration),
    Bytes(u64),
}

pub(super) fn shape(name: &str) -> Shape {
    shape::named()
        .into_iter()
        .find(|shape| shape.name == name)
        .expect("a named shape")
}

/// Starts Ceph, if it is installed.
pub(super) fn ceph(under: &Path, store: Store, size: u64) -> Option<Ceph> {
    say("starting Ceph");
    let ceph = Ceph::start(under, store, size);
    ceph.inspect_err(|error| say(&format!("Ceph did not start: {error:#}")))
        .ok()
}

/// Name, portal and processes of each cluster.
fn targets(
    md99: &Md99,
    others: &[(String, Md99)],
) -> anyhow::Result<Vec<(String, Portal, Vec<u32>)>> {
    let all = [(MD99, md99)]
        .into_iter()
        .chain(others.iter().map(|(name, other)| (name.as_str(), other)));
    all.map(|(name, cluster)| Ok((name.to_owned(), cluster.portal.clone(), cluster.pids()?)))
        .collect()
}

/// Runs the parts that the options select.
///
/// # Errors
/// A target does not start, or a request fails.
pub async fn run(options: &Options) -> anyhow::Result<Results> {
    let mut run = Run {
        options,
        never: Arc::default(),
        seed: 1,
        results: Results::default(),
    };
    let wants = |part: &str| {
        if options.only.is_empty() {
            DEFAULT_PARTS.contains(&part)
        } else {
            options.only.iter().any(|only| only == part)
        }
    };
    if DEFAULT_PARTS.into_iter().any(wants) {
        let md99 = run.filled_cluster(&options.disk).await?;
        if wants("disk") {
            run.on_disk(&md99).await?;
        }
        if wants("rest") {
            run.rest(&md99).await?;
        }
        if wants("stalls") {
            run.stalls(&md99).await?;
        }
        if wants("resync") {
            run.resync(&md99).await?;
        }
        // Last, because the other parts expect a single volume.
        if wants("large") {
            run.large(&md99).await?;
        }
    }
    if ["compare", "awkward", "slow", "yield"]
        .into_iter()
        .any(wants)
    {
        let md99 = run.filled_cluster(&options.memory).await?;
        if wants("compare") {
            run.compare(&md99).await?;
        }
        if wants("yield") {
            run.yields(&md99).await?;
        }
        if wants("slow") {
            run.slow_replica(&md99).await?;
        }
        if wants("awkward") {
            run.awkward(&md99).await?;
        }
    }
    if wants("scale") {
        run.scale().await?;
    }
    if wants("threads") {
        run.threads().await?;
    }
    if wants("dirty") {
        run.dirty_log().await?;
    }
    Ok(run.results)
}

impl Run<'_> {
    async fn filled_cluster(&mut self, under: &Path) -> anyhow::Result<Md99> {
        say(&format!(
            "starting three nodes, two witnesses and a gateway in {}",
            under.display()
        ));
        let md99 = Md99::start(&self.options.program, under, self.options.region * 2)?;
        self.fill(&md99.portal, self.options.region).await?;
        Ok(md99)
    }

    /// Like [`Self::sessions`], with one session.
    pub async fn load(
        &mut self,
        portal: &Portal,
        shape: &Shape,
        region: u64,
        length: Length,
    ) -> anyhow::Result<Round> {
        self.seed += 1;
        self.sessions(
            std::slice::from_ref(portal),
            shape,
            region,
            length,
            1,
            self.seed,
        )
        .await
    }

    /// Runs a load over `sessions` sessions, assigned to the portals round-robin. It runs in this
    /// process, for what `cluster bench` lacks: several volumes, strides and fractions of a second.
    /// No recorded figure uses it.
    pub async fn sessions(
        &self,
        portals: &[Portal],
        shape: &Shape,
        region: u64,
        length: Length,
        sessions: usize,
        seed: u64,
    ) -> anyhow::Result<Round> {
        let (time, total) = match length {
            Length::Time(time) => (time, None),
            Length::Bytes(bytes) => (Duration::ZERO, Some(bytes)),
        };
        let plan = Plan {
            shape,
            region,
            sessions,
            time,
            total,
            seed,
            interval: INTERVAL,
            stop: &self.never,
        };
        let round = over_iscsi::run(portals, &plan)
            .await
            .map_err(|failure| anyhow::anyhow!("{failure}"))?;
        if let Some(error) = &round.counts.first_error {
            let failed = round.counts.errors + round.counts.unanswered;
            anyhow::bail!(
                "{} at {}: {failed} requests failed, the first: {error}",
                shape.name,
                portals[0].url
            );
        }
        Ok(round)
    }

    pub fn line(
        &mut self,
        figure: &'static str,
        by: By,
        value: f64,
        unit: &'static str,
        bound: Option<f64>,
        limits: (f64, f64),
    ) {
        let (floor, goal) = limits;
        self.results.lines.push(Line {
            figure,
            by,
            value,
            unit,
            bound,
            floor,
            goal,
            ceph: None,
            note: String::new(),
        });
    }

    pub fn note(&mut self, note: String) {
        if let Some(line) = self.results.lines.last_mut() {
            line.note = note;
        }
    }

    /// Runs the fan-out in a separate process.
    fn fanout(&self, bytes: usize, depth: usize) -> anyhow::Result<Figures> {
        let mut command = Command::new(&self.options.fanout);
        command.arg("--dir").arg(&self.options.memory).args([
            "--bytes",
            &bytes.to_string(),
            "--depth",
            &depth.to_string(),
        ]);
        command.args(["--seconds", &self.options.time.as_secs_f64().to_string()]);
        let output = command.output().context("cannot start the fan-out")?;
        ensure!(
            output.status.success(),
            "the fan-out: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let found: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        let get = |key: &str| found[key].as_f64().unwrap_or(0.0);
        Ok(Figures {
            iops: get("iops"),
            mb_per_s: get("mb_per_s"),
            p50_us: get("p50_us"),
            p99_us: get("p99_us"),
            p999_us: get("p999_us"),
            max_us: get("max_us"),
            load_us_per_io: get("sender_us_per_op"),
            target_us_per_io: Some(get("sender_us_per_op") + get("sinks_us_per_op")),
            ..Figures::default()
        })
    }

    /// Records the throughput against Ceph's in this run, or against its recorded figure.
    fn against_ceph(
        &mut self,
        figure: &'static str,
        shape: &str,
        published: f64,
        limits: (f64, f64),
    ) {
        let own = self
            .results
            .find(shape, MD99)
            .map_or(0.0, |figures| figures.iops);
        match self.results.find(shape, CEPH).map(|figures| figures.iops) {
            Some(ceph) => self.line(figure, By::Ceph, own, "IOPS", Some(ceph), limits),
            None => self.line(figure, By::Anchor, own, "IOPS", Some(published), limits),
        }
    }

    /// Starts a cluster of each of the other programs.
    pub fn others(&self, under: &Path, size: u64) -> anyhow::Result<Vec<(String, Md99)>> {
        let start = |(name, program): &(String, PathBuf)| {
            say(&format!("starting {name}: {}", program.display()));
            Ok((name.clone(), Md99::start(program, under, size)?))
        };
        self.options.also.iter().map(start).collect()
    }

    async fn compare(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let tgtd = Tgtd::with_file(&options.memory, options.region);
        let tgtd = tgtd
            .inspect_err(|error| say(&format!("no tgtd to compare reads with: {error:#}")))
            .ok();
        let ceph = ceph(&options.memory, Store::Memory, options.region);
        let others = self.others(&options.memory, options.region * 2)?;
        let mut targets = targets(md99, &others)?;
        targets.extend(
            tgtd.as_ref()
                .map(|tgtd| (TGTD.into(), tgtd.portal.clone(), vec![tgtd.pid()])),
        );
        targets.extend(
            ceph.as_ref()
                .map(|ceph| (CEPH.into(), ceph.tgtd.portal.clone(), ceph.pids())),
        );
        for (_, portal, _) in &targets[1..] {
            self.fill(portal, options.region).await?;
        }
        let mut rounds = Vec::new();
        let mut memory: f64 = 0.0;
        for number in 1..=options.rounds {
            for shape in shape::usual() {
                say(&format!(
                    "round {number} of {}: {}",
                    options.rounds, shape.name
                ));
                for (name, portal, pids) in &targets {
                    let figures = self.round(portal, pids, &shape, options.region).await?;
                    if name == MD99 {
                        memory = memory.max(figures.target_resident_bytes.unwrap_or(0.0));
                    }
                    rounds.push((shape.name.clone(), name.clone(), figures));
                }
                if let Some((_, bytes, depth)) =
                    FANOUTS.iter().find(|(name, _, _)| *name == shape.name)
                {
                    rounds.push((
                        shape.name.clone(),
                        FANOUT.into(),
                        self.fanout(*bytes, *depth)?,
                    ));
                }
            }
        }
        self.results.measured.extend(medians(&rounds));
        let iops: Get = |figures| figures.iops;
        let mb: Get = |figures| figures.mb_per_s;
        for (figure, shape, target, unit, get, limits) in [
            (
                "4k random write QD1",
                "randwrite1",
                FANOUT,
                "IOPS",
                iops,
                (0.4, 0.6),
            ),
            (
                "4k random write QD32",
                "randwrite32",
                FANOUT,
                "IOPS",
                iops,
                (0.5, 0.8),
            ),
            (
                "4k random read QD1",
                "randread1",
                TGTD,
                "IOPS",
                iops,
                (0.45, 0.7),
            ),
            (
                "4k random read QD32",
                "randread32",
                TGTD,
                "IOPS",
                iops,
                (0.6, 1.0),
            ),
            ("64k 70/30 QD16", "mixed", FANOUT, "MB/s", mb, (0.7, 1.0)),
            (
                "1M sequential write QD8",
                "seqwrite",
                FANOUT,
                "MB/s",
                mb,
                (0.5, 0.8),
            ),
            (
                "1M sequential read QD8",
                "seqread",
                TGTD,
                "MB/s",
                mb,
                (0.65, 1.0),
            ),
        ] {
            let own = self.results.find(shape, MD99).map_or(0.0, get);
            let bound = self.results.find(shape, target).map(get);
            let by = if target == FANOUT {
                By::Fanout
            } else {
                By::Tgtd
            };
            self.line(figure, by, own, unit, bound, limits);
            if shape == "mixed" {
                self.note("the bound only writes".into());
            }
        }
        self.against_ceph(
            "4k random write QD1",
            "randwrite1",
            CEPH_MEMORY.0,
            (5.0, 8.0),
        );
        self.against_ceph(
            "4k random write QD32",
            "randwrite32",
            CEPH_MEMORY.1,
            (7.0, 11.0),
        );
        let cpu = self
            .results
            .find("randwrite32", MD99)
            .and_then(|figures| figures.target_us_per_io);
        self.line(
            "CPU per 4k write QD32, all daemons",
            By::AtMost,
            cpu.unwrap_or(0.0),
            "us",
            None,
            (110.0, 70.0),
        );
        self.line(
            "resident memory under load, all daemons",
            By::AtMost,
            memory / f64::from(1 << 20),
            "MiB",
            None,
            (400.0, 200.0),
        );
        Ok(())
    }

    async fn rest(&mut self, md99: &Md99) -> anyhow::Result<()> {
        say(&format!(
            "idle for {} s",
            (IDLE_AFTER + self.options.rest).as_secs()
        ));
        tokio::time::sleep(IDLE_AFTER).await;
        let processes = md99.processes()?;
        let pids: Vec<u32> = processes.iter().map(|(_, pid)| *pid).collect();
        let before: Vec<Reading> = pids.iter().map(|pid| Reading::take(&[*pid])).collect();
        let began = Instant::now();
        tokio::time::sleep(self.options.rest).await;
        let seconds = began.elapsed().as_secs_f64();
        let after: Vec<Reading> = pids.iter().map(|pid| Reading::take(&[*pid])).collect();
        let percent: Vec<f64> = after
            .iter()
            .zip(&before)
            .map(|(after, before)| after.since(before).as_secs_f64() * 100.0 / seconds)
            .collect();
        self.line(
            "CPU when idle, whole cluster",
            By::AtMost,
            percent.iter().sum(),
            "% of a core",
            None,
            (2.0, 1.0),
        );
        let each = processes.iter().zip(percent.iter().zip(&after)).map(
            |((name, _), (percent, after))| {
                format!("{name} {percent:.2} % {} MiB", after.resident_bytes >> 20)
            },
        );
        let each = each.collect::<Vec<_>>().join(", ");
        self.results.notes.push(format!("Idle: {each}."));
        Ok(())
    }

    /// Kills a node and writes while it is down.
    async fn miss(&mut self, md99: &Md99, name: &str) -> anyhow::Result<()> {
        signal(md99.pid(name)?, Signal::KILL);
        let region = self.options.region;
        let missed = self.options.missed;
        self.generate(
            &md99.portal,
            &[],
            &shape("randwrite32"),
            region,
            Length::Bytes(missed),
        )
        .await
        .map(drop)
    }

    /// Expected number of distinct bytes that the missed random writes change.
    fn changed(&self) -> f64 {
        let region = self.options.region as f64;
        let missed = self.options.missed as f64;
        region * (1.0 - (-missed / region).exp())
    }

    async fn resync(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let mib = |bytes: u64| bytes >> 20;
        say(&format!(
            "a node misses {} MiB of 4k random writes in {} MiB",
            mib(options.missed),
            mib(options.region)
        ));
        self.miss(md99, "node-2").await?;
        let began = Instant::now();
        md99.start_part("node-2")?;
        md99.committed(SYNC_TIMEOUT).await?;
        let seconds = began.elapsed().as_secs_f64();
        md99.in_sync(SYNC_TIMEOUT).await?;
        self.line(
            "resync, without other load",
            By::AtMost,
            seconds,
            "s",
            None,
            (5.0, 2.0),
        );
        let rate = self.changed() / f64::from(1 << 20) / seconds;
        self.note(format!(
            "{} MiB of 4k writes missed in {} MiB; includes the node's start; {rate:.0} MiB/s",
            mib(options.missed),
            mib(options.region)
        ));
        Ok(())
    }

    /// Measures how much a resync slows a full load.
    async fn yields(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let mut losses = Vec::new();
        let mut rates = Vec::new();
        for number in 1..=self.options.rounds {
            say(&format!(
                "a resync under full load, {number} of {}",
                self.options.rounds
            ));
            let (loss, rate) = self.resync_under_load(md99).await?;
            losses.push(loss);
            rates.push(rate);
        }
        let rate = median(rates);
        let doubt = if rate < RESYNC_RATE {
            "; TOO SLOW to count"
        } else {
            ""
        };
        let note = format!("{rate:.1} MiB/s resynchronised{doubt}");
        self.loss(
            "foreground loss while a resync runs",
            losses,
            (15.0, 5.0),
            &note,
        );
        Ok(())
    }

    /// Records the percentage of throughput that rounds of 4k writes at depth 32 lost.
    pub fn loss(&mut self, figure: &'static str, losses: Vec<f64>, limits: (f64, f64), note: &str) {
        let each: Vec<String> = losses.iter().map(|loss| format!("{loss:.0}")).collect();
        self.line(figure, By::AtMost, median(losses), "%", None, limits);
        self.note(format!(
            "4k writes QD32, median of {}; {note}",
            each.join(", ")
        ));
    }

    /// Returns the load's loss in percent, and the resync rate in MiB/s.
    async fn resync_under_load(&mut self, md99: &Md99) -> anyhow::Result<(f64, f64)> {
        let options = self.options;
        let writes = shape("randwrite32");
        let alone = self
            .load(
                &md99.portal,
                &writes,
                options.region,
                Length::Time(options.time),
            )
            .await?;
        self.miss(md99, "node-2").await?;
        // The load is long enough for any resync at the minimum rate, and stops early when the
        // resync ends.
        let time = Duration::from_secs_f64(
            (self.changed() / f64::from(1 << 20) / RESYNC_RATE).clamp(4.0, 30.0) + 3.0,
        );
        thread::scope(|scope| {
            let resync = scope.spawn(|| -> anyhow::Result<(f64, f64)> {
                let began = Instant::now();
                md99.start_part("node-2")?;
                let joined = began.elapsed().as_secs_f64();
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
                runtime.block_on(md99.committed(SYNC_TIMEOUT))?;
                Ok((joined, began.elapsed().as_secs_f64()))
            });
            let handle = tokio::runtime::Handle::current();
            let round = tokio::task::block_in_place(|| {
                handle.block_on(self.load(
                    &md99.portal,
                    &writes,
                    options.region,
                    Length::Time(time),
                ))
            })?;
            let (joined, in_sync) = resync.join().expect("it does not panic")?;
            let during: Vec<f64> = (round.series.iter())
                .filter(|point| point.at_s >= joined && point.at_s + point.seconds <= in_sync)
                .map(|point| point.iops)
                .collect();
            ensure!(
                during.len() >= 5,
                "a resync under load was too short to measure"
            );
            let mean = during.iter().sum::<f64>() / during.len() as f64;
            // The baseline is measured both before and after, because the machine's speed drifts.
            let again = tokio::task::block_in_place(|| {
                handle.block_on(async {
                    md99.in_sync(SYNC_TIMEOUT).await?;
                    self.load(
                        &md99.portal,
                        &writes,
                        options.region,
                        Length::Time(options.time),
                    )
                    .await
                })
            })?;
            let alone = f64::midpoint(alone.figures.iops, again.figures.iops);
            Ok((
                (1.0 - mean / alone) * 100.0,
                self.changed() / f64::from(1 << 20) / (in_sync - joined),
            ))
        })
    }
}

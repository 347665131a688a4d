//! md99 with its replicas on a disk, beside the bound, tgtd and Ceph on the same disk.
//!
//! Small requests are judged against tgtd, which keeps a single copy. The bound of large requests
//! is the lower of two limits: the disk by fio, and the same build with its replicas on tmpfs. The
//! three replicas share the disk, so a write gets a third of it.

use std::path::Path;
use std::process::Command;

use anyhow::Context;
use cli::bench::figures::{Figures, median};
use cli::bench::shape::Shape;
use cli::bench::target::Portal;

use super::ceph::Store;
use super::peers::{Md99, Tgtd, output};
use super::results::{By, NO_TARGET, medians};
use super::run::{CEPH, Length, MD99, Run, TGTD, ceph, say, shape};

const DISK: &str = "disk";
const TMPFS: &str = "md99 on tmpfs";
const COPIES: u64 = 3;
/// A sustained load lasts for this many rounds.
const SUSTAINED_ROUNDS: u32 = 5;

/// A shape, and the ratios to tgtd or to the bound that it must and should reach.
struct Case {
    figure: &'static str,
    shape: &'static str,
    durable: bool,
    limits: (f64, f64),
}

const CASES: [Case; 8] = [
    Case {
        figure: "4k read QD1, uncached",
        shape: "randread1",
        durable: false,
        limits: (0.6, 0.8),
    },
    Case {
        figure: "4k read QD32, uncached",
        shape: "randread32",
        durable: false,
        limits: (1.0, 1.2),
    },
    Case {
        figure: "1M sequential read, uncached",
        shape: "seqread",
        durable: false,
        limits: (0.5, 0.75),
    },
    Case {
        figure: "4k write QD32",
        shape: "randwrite32",
        durable: false,
        limits: NO_TARGET,
    },
    Case {
        figure: "1M sequential write",
        shape: "seqwrite",
        durable: false,
        limits: (0.6, 0.85),
    },
    Case {
        figure: "durable 4k write QD1",
        shape: "randwrite1",
        durable: true,
        limits: NO_TARGET,
    },
    Case {
        figure: "durable 4k write QD32",
        shape: "randwrite32",
        durable: true,
        limits: NO_TARGET,
    },
    Case {
        figure: "durable 1M write",
        shape: "seqwrite",
        durable: true,
        limits: (0.6, 0.75),
    },
];

impl Case {
    fn is_large(&self) -> bool {
        shape(self.shape).sequential
    }

    fn name(&self) -> String {
        format!(
            "{} {}",
            self.shape,
            if self.durable { "durable" } else { "on disk" }
        )
    }
}

/// An iSCSI target, with a volume for each kind of write that it offers.
struct Target<'a> {
    name: String,
    cached: Option<Portal>,
    durable: Portal,
    /// Its writes are durable only with FUA.
    needs_fua: bool,
    pids: Vec<u32>,
    /// The cluster whose page cache is dropped before reads.
    cluster: Option<&'a Md99>,
}

impl<'a> Target<'a> {
    fn on_disk(name: &str, cluster: &'a Md99, size: u64) -> anyhow::Result<Self> {
        let durable = cluster.volume("durable", size, &["--write-cache", "off"])?;
        Ok(Self {
            durable,
            cluster: Some(cluster),
            ..Self::single(name, &cluster.portal, cluster.pids()?)
        })
    }

    fn single(name: &str, portal: &Portal, pids: Vec<u32>) -> Self {
        let cached = Some(portal.clone());
        let durable = portal.clone();
        Self {
            name: name.to_owned(),
            cached,
            durable,
            needs_fua: false,
            pids,
            cluster: None,
        }
    }
}

impl Run<'_> {
    /// Compares `md99`, whose volume is filled, with its references, and then measures what only
    /// md99 has.
    pub(super) async fn on_disk(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let disk = &options.disk;
        let region = options.region;
        let in_memory = Md99::start(&options.program, &options.memory, region)?;
        let others = self.others(disk, region)?;
        let tgtd = Tgtd::with_direct_io(disk, region)
            .inspect_err(|error| say(&format!("no tgtd: {error:#}")))
            .ok();
        let ceph = ceph(disk, Store::Disk, region);

        let mut targets = vec![Target::on_disk(MD99, md99, region)?];
        for (name, other) in &others {
            targets.push(Target::on_disk(name, other, region)?);
        }
        targets.push(Target::single(TMPFS, &in_memory.portal, in_memory.pids()?));
        targets.extend(tgtd.iter().map(|it| Target {
            needs_fua: true,
            ..Target::single(TGTD, &it.portal, vec![it.pid()])
        }));
        targets.extend(ceph.iter().map(|it| Target {
            cached: None,
            ..Target::single(CEPH, &it.tgtd.portal, it.pids())
        }));
        for target in &targets {
            say(&format!("filling {}", target.name));
            let cached = target
                .cached
                .iter()
                .filter(|cached| cached.url != target.durable.url && target.name != MD99);
            for portal in cached.chain([&target.durable]) {
                self.fill(portal, region).await?;
            }
        }
        // Deleting fio's file can stall the disk, so the file outlives the sustained load.
        let fio_dir = tempfile::Builder::new()
            .prefix("md99-fio-")
            .tempdir_in(disk)?;
        let memory = self
            .compare_targets(&targets, fio_dir.path())
            .await?
            .max(self.longest_write(md99).await?);
        fio_dir.close()?;
        rustix::fs::syncfs(std::fs::File::open(disk)?)?;
        self.first_writes(md99).await?;
        self.line(
            "resident memory under load, all daemons",
            By::AtMost,
            mib(memory.shared_once),
            "MiB",
            None,
            (400.0, 200.0),
        );
        let sum = mib(memory.sum);
        self.note(format!(
            "two volumes; {sum:.0} MiB if each daemon counts the program file that they share"
        ));
        md99.delete_volume("durable")?;
        Ok(())
    }

    /// Returns md99's highest memory use.
    async fn compare_targets(
        &mut self,
        targets: &[Target<'_>],
        fio_dir: &Path,
    ) -> anyhow::Result<Memory> {
        let options = self.options;
        let mut rounds = Vec::new();
        let mut memory = Memory::default();
        let fio =
            |shape: &Shape, extra: &[String]| fio(fio_dir, options.region * COPIES, shape, extra);
        fio(&Shape::fill(1 << 20), &[])?;
        for number in 1..=options.rounds {
            for case in &CASES {
                say(&format!(
                    "round {number} of {}: {}",
                    options.rounds, case.figure
                ));
                let shape = shape(case.shape);
                if case.is_large() {
                    let mut extra = vec![
                        "--time_based".into(),
                        format!("--runtime={}ms", options.time.as_millis()),
                    ];
                    // That is every 8 MiB, after which md99 flushes cached writes too.
                    extra.extend(
                        shape
                            .writes()
                            .then(|| format!("--fdatasync={}", shape.queue_depth)),
                    );
                    rounds.push((case.name(), DISK.to_owned(), fio(&shape, &extra)?));
                }
                for target in targets
                    .iter()
                    .filter(|target| case.is_large() || target.name != TMPFS)
                {
                    let portal = match &target.cached {
                        Some(cached) if !case.durable => cached,
                        None if shape.writes() && !case.durable => continue,
                        _ => &target.durable,
                    };
                    if let Some(cluster) = target.cluster
                        && !shape.writes()
                    {
                        cluster.drop_page_cache()?;
                    }
                    let shape = Shape {
                        fua: case.durable && target.needs_fua,
                        ..shape.clone()
                    };
                    let figures = self
                        .round(portal, &target.pids, &shape, options.region)
                        .await?;
                    if target.name == MD99 {
                        memory = memory.max(Memory::of(&target.pids)?);
                    }
                    // Unflushed writes must not slow the next target.
                    if shape.writes() && !case.durable {
                        rustix::fs::syncfs(std::fs::File::open(&options.disk)?)?;
                    }
                    rounds.push((case.name(), target.name.clone(), figures));
                }
            }
        }
        self.results.measured.extend(medians(&rounds));
        for case in CASES.iter() {
            self.report(case);
        }
        Ok(memory)
    }

    fn report(&mut self, case: &Case) {
        let is_large = case.is_large();
        let rate = |target: &str| {
            self.results
                .find(&case.name(), target)
                .map(|f| if is_large { f.mb_per_s } else { f.iops })
        };
        let [own, disk, tmpfs] = [MD99, DISK, TMPFS].map(|target| rate(target).unwrap_or(0.0));
        let (by, bound, unit, peers) = if is_large {
            (
                if disk < tmpfs { By::Disk } else { By::Tmpfs },
                Some(disk.min(tmpfs)),
                "MB/s",
                &[TGTD, CEPH][..],
            )
        } else {
            (By::Tgtd, rate(TGTD), "IOPS", &[CEPH][..])
        };
        let notes: Vec<_> = peers
            .iter()
            .filter_map(|peer| Some(format!("{:.1} × {peer}", own / rate(peer)?)))
            .collect();
        let ceph = rate(CEPH);
        self.line(case.figure, by, own, unit, bound, case.limits);
        if let Some(line) = self.results.lines.last_mut() {
            line.ceph = ceph;
        }
        self.note(notes.join("; "));
    }

    /// Returns the highest memory use at the end of a load.
    async fn longest_write(&mut self, md99: &Md99) -> anyhow::Result<Memory> {
        let time = self.options.time * SUSTAINED_ROUNDS;
        let pids = md99.pids()?;
        let mut longest = 0.0_f64;
        let mut memory = Memory::default();
        let mut each = Vec::new();
        for name in ["randwrite32", "seqwrite"] {
            say(&format!("sustained load: {name}"));
            let figures = self
                .generate(
                    &md99.portal,
                    &pids,
                    &shape(name),
                    self.options.region,
                    Length::Time(time),
                )
                .await?;
            longest = longest.max(figures.max_us / 1e3);
            memory = memory.max(Memory::of(&pids)?);
            each.push(format!("{name} {:.0} ms", figures.max_us / 1e3));
        }
        self.line(
            "longest write under sustained load",
            By::AtMost,
            longest,
            "ms",
            None,
            (1000.0, 100.0),
        );
        self.note(format!("{} s each: {}", time.as_secs(), each.join(", ")));
        Ok(memory)
    }

    /// Compares writes to a new volume with the same writes to one that is filled.
    async fn first_writes(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let region = self.options.region / 2;
        // An eighth of the blocks, so that few random writes hit the same one.
        for (figure, name, bytes) in [
            ("first 4k writes QD32", "randwrite32", region / 8),
            ("first 1M sequential writes", "seqwrite", region),
        ] {
            let mut first = Vec::new();
            let mut again = Vec::new();
            for _ in 0..self.options.rounds {
                say(figure);
                let fresh = md99.volume("fresh", region, &[])?;
                for (portal, rates) in [(&fresh, &mut first), (&md99.portal, &mut again)] {
                    rates.push(
                        self.generate(portal, &[], &shape(name), region, Length::Bytes(bytes))
                            .await?
                            .mb_per_s,
                    );
                }
                md99.delete_volume("fresh")?;
            }
            self.line(
                figure,
                By::Overwrites,
                median(first),
                "MB/s",
                Some(median(again)),
                (0.25, 0.7),
            );
        }
        Ok(())
    }
}

/// The resident memory of several processes of one program, in KiB.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Memory {
    /// The pages of the program and its libraries count once, because the processes share them.
    shared_once: u64,
    sum: u64,
}

impl Memory {
    fn of(pids: &[u32]) -> anyhow::Result<Self> {
        let mut sum = 0;
        let mut files = Vec::new();
        for pid in pids {
            let status = procfs::process::Process::new(*pid as i32)?.status()?;
            sum += status.vmrss.unwrap_or(0);
            files.extend(status.rssfile);
        }
        Ok(Self {
            shared_once: sum - files.iter().sum::<u64>() + files.iter().max().unwrap_or(&0),
            sum,
        })
    }
}

fn mib(kib: u64) -> f64 {
    kib as f64 / 1024.0
}

/// Runs a shape with direct I/O on a file of `size` bytes in `dir`. Returns the share of one of the
/// copies for writes.
fn fio(dir: &Path, size: u64, shape: &Shape, extra: &[String]) -> anyhow::Result<Figures> {
    let order = if shape.sequential { "" } else { "rand" };
    let kind = if shape.writes() { "write" } else { "read" };
    let mut command = Command::new("fio");
    command
        .current_dir(dir)
        .args([
            "--name=disk",
            "--direct=1",
            "--ioengine=libaio",
            "--output-format=json",
        ])
        .args(extra);
    command.args([
        format!("--size={size}"),
        format!("--rw={order}{kind}"),
        format!("--bs={}", shape.block_size),
    ]);
    command.arg(format!("--iodepth={}", shape.queue_depth));
    let report: serde_json::Value =
        serde_json::from_str(&output(&mut command).context("fio is in Debian's package fio")?)?;
    let iops = report["jobs"][0][kind]["iops"]
        .as_f64()
        .context("fio reported no rate")?;
    let iops = if shape.writes() {
        iops / COPIES as f64
    } else {
        iops
    };
    Ok(Figures {
        iops,
        mb_per_s: iops * shape.block_size as f64 / 1e6,
        ..Figures::default()
    })
}

//! Target figures, and the benchmark's output for the terminal and the manual.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::process::Command;

use cli::bench::figures::Figures;
use cli::bench::output::{Machine, load_average};
use procfs::CurrentSI;

/// The reference that a figure is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    /// The same figure for the fan-out.
    Fanout,
    /// The same figure for tgtd.
    Tgtd,
    /// The same figure for Ceph.
    Ceph,
    /// A recorded figure for Ceph on another machine, which is only a rough guide.
    Anchor,
    /// The disk by fio, where it is the lower limit.
    Disk,
    /// The same build on tmpfs, where that is the lower limit.
    Tmpfs,
    /// The same writes to allocated blocks.
    Overwrites,
    /// The same writes to a small volume.
    Small,
    /// The best result in the same series.
    Best,
    /// No reference: the figure itself has an upper limit.
    AtMost,
}

/// The floor and the goal of a ratio that only informs: tgtd writes one copy, and md99 three to the
/// same disk.
pub const NO_TARGET: (f64, f64) = (0.0, 0.0);

/// One figure with its targets.
#[derive(Clone, Debug)]
pub struct Line {
    /// A short description.
    pub figure: &'static str,
    /// The reference.
    pub by: By,
    /// The measured value.
    pub value: f64,
    /// The unit of `value`.
    pub unit: &'static str,
    /// The reference's value, if it was measured.
    pub bound: Option<f64>,
    /// Ceph's value, if it was measured too.
    pub ceph: Option<f64>,
    /// The minimum acceptable ratio, or the maximum value for [`By::AtMost`].
    pub floor: f64,
    /// The desired ratio or value.
    pub goal: f64,
    /// Context needed to interpret the figure.
    pub note: String,
}

impl Line {
    /// The number that is compared with the floor and the goal.
    fn measure(&self) -> Option<f64> {
        match self.by {
            By::AtMost => Some(self.value),
            _ => self
                .bound
                .filter(|bound| *bound > 0.0)
                .map(|bound| self.value / bound),
        }
    }

    fn has_target(&self) -> bool {
        self.by == By::AtMost || (self.floor, self.goal) != NO_TARGET
    }

    /// `goal`, `floor`, or `no`.
    pub fn met(&self) -> &'static str {
        let Some(measure) = self.measure() else {
            return "-";
        };
        if !self.has_target() {
            return "-";
        }
        let reaches = |limit: f64| {
            if self.by == By::AtMost {
                measure <= limit
            } else {
                measure >= limit
            }
        };
        match (reaches(self.goal), reaches(self.floor)) {
            (true, _) => "goal",
            (false, true) => "floor",
            (false, false) => "NO",
        }
    }

    fn cells(&self) -> [String; 8] {
        let of = match self.by {
            By::Fanout => "fan-out",
            By::Tgtd => "tgtd",
            By::Ceph => "Ceph",
            By::Anchor => "Ceph, as published",
            By::Disk => "disk",
            By::Tmpfs => "tmpfs",
            By::Overwrites => "overwrites",
            By::Small => "small",
            By::Best => "the best of these",
            By::AtMost => "",
        };
        let bound = match (self.by, self.bound) {
            (By::AtMost, _) => "at most".into(),
            (_, None) => format!("{of}: not measured"),
            (_, Some(bound)) => format!("{of}: {}", number(bound)),
        };
        let ratio = match self.by {
            By::AtMost => "-".into(),
            _ => self
                .measure()
                .map_or("-".into(), |ratio| format!("{ratio:.2}")),
        };
        let limit = |limit: f64| {
            if self.has_target() {
                number(limit)
            } else {
                "-".into()
            }
        };
        [
            self.figure.into(),
            format!("{} {}", number(self.value), self.unit),
            bound,
            ratio,
            limit(self.floor),
            limit(self.goal),
            self.met().into(),
            self.note.clone(),
        ]
    }
}

/// Formats a number with about three significant digits.
fn number(value: f64) -> String {
    let text = match value.abs() {
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    };
    if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    } else {
        text
    }
}

/// The result of one shape on one target.
#[derive(Clone, Debug)]
pub struct Measured {
    /// The shape.
    pub shape: String,
    /// The target.
    pub target: String,
    /// The median of its rounds.
    pub figures: Figures,
    /// The lowest and the highest throughput of a round.
    pub range: (f64, f64),
}

/// All results of a run.
#[derive(Clone, Debug, Default)]
pub struct Results {
    /// One entry per shape and target.
    pub measured: Vec<Measured>,
    /// The figures that have targets.
    pub lines: Vec<Line>,
    /// Additional observations.
    pub notes: Vec<String>,
}

const HEADER: [&str; 8] = [
    "FIGURE", "MD99", "BOUND", "RATIO", "FLOOR", "GOAL", "MET", "NOTE",
];
const SHAPES: [&str; 10] = [
    "SHAPE",
    "TARGET",
    "IOPS",
    "MB/S",
    "P50 US",
    "P99",
    "P99.9",
    "MAX",
    "US CPU/IO",
    "IOPS FROM..TO",
];

impl Results {
    /// The median of this shape on this target.
    pub fn find(&self, shape: &str, target: &str) -> Option<&Figures> {
        let found = self
            .measured
            .iter()
            .find(|measured| measured.shape == shape && measured.target == target);
        found.map(|measured| &measured.figures)
    }

    fn shape_rows(&self) -> Vec<[String; 10]> {
        let row = |measured: &Measured| {
            let f = &measured.figures;
            [
                measured.shape.clone(),
                measured.target.clone(),
                format!("{:.0}", f.iops),
                format!("{:.1}", f.mb_per_s),
                format!("{:.0}", f.p50_us),
                format!("{:.0}", f.p99_us),
                format!("{:.0}", f.p999_us),
                format!("{:.0}", f.max_us),
                f.target_us_per_io
                    .map_or("-".into(), |us| format!("{us:.1}")),
                format!("{:.0}..{:.0}", measured.range.0, measured.range.1),
            ]
        };
        self.measured.iter().map(row).collect()
    }

    /// Renders the results for the terminal.
    pub fn text(&self) -> String {
        let shapes = cli::render::table(SHAPES, self.shape_rows());
        let lines = cli::render::table(HEADER, self.lines.iter().map(Line::cells));
        [vec![shapes, lines], self.notes.clone()]
            .concat()
            .join("\n\n")
    }

    /// Renders the figures for the manual, without the raw rows, the targets and the circumstances
    /// of the run.
    pub fn markdown(&self, about: &About) -> String {
        let Machine {
            processor,
            processors,
            memory_bytes,
            kernel,
            ..
        } = &about.machine;
        let mut ratios = String::from(
            "| Load | md99 | Reference | Ratio | Ratio to Ceph |\n|---|---|---|---|---|\n",
        );
        let mut values = String::from("| Figure | md99 |\n|---|---|\n");
        for line in &self.lines {
            let [figure, value, bound, ratio, ..] = line.cells();
            let to_ceph = line
                .ceph
                .map_or(String::new(), |ceph| format!("{:.1}", line.value / ceph));
            let _ = match line.by {
                By::AtMost => writeln!(values, "| {figure} | {value} |"),
                _ => writeln!(
                    ratios,
                    "| {figure} | {value} | {bound} | {ratio} | {to_ceph} |"
                ),
            };
        }
        let memory_mib = memory_bytes >> 20;
        // The name of the kernel's build follows its version.
        let kernel = kernel.split(['-', '+']).next().unwrap_or(kernel);
        let parameters = &about.parameters;
        format!(
            "{processor}, {processors} processors, {memory_mib} MiB of memory, {kernel}. {parameters}\n\n{ratios}\n{values}"
        )
    }
}

/// The circumstances of a run.
#[derive(Clone, Debug)]
pub struct About {
    /// Start of the run, in UTC.
    pub date: String,
    /// The measured commit.
    pub commit: String,
    /// The hardware and kernel.
    pub machine: Machine,
    /// Load average at the end of the run.
    pub load_average_after: String,
    /// CPU time stolen by the hypervisor during the run, in percent.
    pub stolen_percent: u64,
    ticks_before: Ticks,
    /// Round lengths and sizes.
    pub parameters: String,
}

/// Time of all CPUs since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ticks {
    all: u64,
    stolen: u64,
}

impl Ticks {
    fn now() -> Self {
        procfs::KernelStats::current()
            .map_or(Self { all: 0, stolen: 0 }, |stats| Self::of(&stats.total))
    }

    /// Guest time is left out, because it is already counted as user time (proc_stat(5)).
    fn of(cpu: &procfs::CpuTime) -> Self {
        let optional: u64 = [cpu.iowait, cpu.irq, cpu.softirq, cpu.steal]
            .into_iter()
            .flatten()
            .sum();
        Self {
            all: cpu.user + cpu.nice + cpu.system + cpu.idle + optional,
            stolen: cpu.steal.unwrap_or(0),
        }
    }
}

fn stdout_of(command: &str, args: &[&str]) -> String {
    let output = Command::new(command)
        .args(args)
        .output()
        .ok()
        .filter(|output| output.status.success());
    output.map_or(String::new(), |output| {
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    })
}

impl About {
    /// Describes the current time, machine and work tree.
    pub fn look(parameters: String) -> Self {
        let dirty =
            if stdout_of("git", &["status", "--porcelain", "--untracked-files=no"]).is_empty() {
                ""
            } else {
                "+"
            };
        let commit = stdout_of("git", &["rev-parse", "--short=12", "HEAD"]);
        Self {
            date: jiff::Timestamp::now()
                .strftime("%Y-%m-%d %H:%M UTC")
                .to_string(),
            commit: if commit.is_empty() {
                "no commit".into()
            } else {
                format!("commit {commit}{dirty}")
            },
            machine: Machine::look(),
            load_average_after: String::new(),
            stolen_percent: 0,
            ticks_before: Ticks::now(),
            parameters,
        }
    }

    /// Records the load and the stolen time at the end of the run.
    pub fn after(&mut self) {
        self.load_average_after = load_average();
        let before = self.ticks_before;
        let now = Ticks::now();
        self.stolen_percent = now.stolen.saturating_sub(before.stolen) * 100
            / now.all.saturating_sub(before.all).max(1);
    }
}

/// The lines that enclose the generated part of the page.
const MARKERS: [&str; 2] = [
    "<!-- begin tests/bench/run -->\n",
    "<!-- end tests/bench/run -->\n",
];

/// Replaces the generated part of the page at `path` with `section`.
///
/// # Errors
/// The page cannot be read or written, or lacks the markers.
pub fn record(path: &Path, section: &str) -> std::io::Result<()> {
    let [begin, end] = MARKERS;
    let page = std::fs::read_to_string(path)?;
    let parts = page
        .split_once(begin)
        .and_then(|(head, rest)| Some((head, rest.split_once(end)?.1)));
    let (head, tail) = parts
        .ok_or_else(|| std::io::Error::other(format!("the page lacks the lines {MARKERS:?}")))?;
    std::fs::write(path, format!("{head}{begin}{section}{end}{tail}"))
}

/// The median of every figure, for each shape and target, in the order of their first appearance.
pub fn medians(rounds: &[(String, String, Figures)]) -> Vec<Measured> {
    let mut order: Vec<(&str, &str)> = Vec::new();
    let mut all: BTreeMap<(&str, &str), Vec<&Figures>> = BTreeMap::new();
    for (shape, target, figures) in rounds {
        let key = (shape.as_str(), target.as_str());
        if !all.contains_key(&key) {
            // Keep the targets of one shape together.
            let after = order
                .iter()
                .rposition(|(other, _)| *other == key.0)
                .map_or(order.len(), |at| at + 1);
            order.insert(after, key);
        }
        all.entry(key).or_default().push(figures);
    }
    let each = order.into_iter().map(|key| {
        let figures = &all[&key];
        let iops = figures.iter().map(|figures| figures.iops);
        Measured {
            shape: key.0.into(),
            target: key.1.into(),
            range: (
                iops.clone().fold(f64::INFINITY, f64::min),
                iops.fold(0.0, f64::max),
            ),
            figures: Figures::median(figures),
        }
    });
    each.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(by: By, value: f64, bound: Option<f64>) -> Line {
        Line {
            figure: "x",
            by,
            value,
            unit: "IOPS",
            bound,
            ceph: None,
            floor: 0.5,
            goal: 0.8,
            note: String::new(),
        }
    }

    #[test]
    fn a_target_is_judged_by_ratio_or_by_value() {
        for (by, value, bound, met) in [
            (By::Fanout, 90.0, Some(100.0), "goal"),
            (By::Fanout, 60.0, Some(100.0), "floor"),
            (By::Tgtd, 40.0, Some(100.0), "NO"),
            (By::Tgtd, 40.0, None, "-"),
        ] {
            assert_eq!(line(by, value, bound).met(), met, "{value} of {bound:?}");
        }
        let at_most = |value| Line {
            floor: 400.0,
            goal: 200.0,
            ..line(By::AtMost, value, None)
        };
        assert_eq!(
            [
                at_most(100.0).met(),
                at_most(300.0).met(),
                at_most(500.0).met()
            ],
            ["goal", "floor", "NO"]
        );
    }

    #[test]
    fn recording_replaces_only_the_generated_part() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("performance.md");
        let page = |section: &str| format!("head\n{}{section}{}tail\n", MARKERS[0], MARKERS[1]);
        std::fs::write(&path, page("old\n")).unwrap();
        record(&path, "new\n").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), page("new\n"));
        std::fs::write(&path, "no markers\n").unwrap();
        assert!(record(&path, "new\n").is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "no markers\n");
    }

    #[test]
    fn stolen_time_is_counted_against_all_cpu_time() {
        let stat = "cpu  10 0 20 60 1 1 1 7 5 0\nctxt 1\nbtime 1\nprocesses 1\n";
        let stats = <procfs::KernelStats as procfs::FromReadSI>::from_read(
            stat.as_bytes(),
            procfs::current_system_info(),
        );
        assert_eq!(
            Ticks::of(&stats.unwrap().total),
            Ticks {
                all: 100,
                stolen: 7
            }
        );
    }

    #[test]
    fn numbers_keep_three_significant_digits() {
        for (value, text) in [
            (0.4, "0.4"),
            (1.0, "1"),
            (12345.6, "12346"),
            (12.34, "12.3"),
            (2.5, "2.5"),
            (100.0, "100"),
        ] {
            assert_eq!(number(value), text);
        }
    }
}

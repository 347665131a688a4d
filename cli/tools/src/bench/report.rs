//! The HTML report of a benchmark: a summary table, then throughput and latency over time for each
//! shape.

use minijinja::value::Serde;
use minijinja::{Value, context};

use super::figures::Point;
use super::output::{Measurement, Report};
use crate::html::plot::{Axis, Line, Marker, Plot};
use crate::{html, size};

/// The number of line colours; further targets reuse them.
const COLOURS: usize = 6;
/// From this request size up, throughput is plotted in MB/s rather than IOPS.
const LARGE_REQUEST_BYTES: u64 = 64 << 10;

/// Selects one figure of an interval.
type Figure = fn(&Point) -> Option<f64>;

const LATENCIES: [(&str, Figure); 3] = [
    ("p50", |p| p.p50_us),
    ("p99", |p| p.p99_us),
    ("max", |p| p.max_us),
];

/// The page.
pub fn page(report: &Report) -> String {
    let names: Vec<&str> = report
        .targets
        .iter()
        .map(|target| target.name.as_str())
        .collect();
    let title = format!("Benchmark of {}", names.join(", "));
    let mut shapes: Vec<Vec<&Measurement>> = Vec::new();
    for measurement in &report.measurements {
        match shapes
            .iter_mut()
            .find(|of| of[0].shape.name == measurement.shape.name)
        {
            Some(of) => of.push(measurement),
            None => shapes.push(vec![measurement]),
        }
    }
    let targets = report.targets.iter().map(|target| {
        let region = size::show(target.region_bytes);
        let device = size::show(target.device_bytes);
        context! { name => &target.name, url => &target.url, region, device }
    });
    let context = context! {
        title => &title,
        version => report.version,
        date => html::date(report.began_unix_ms),
        machine => Serde(&report.machine),
        interrupted => report.interrupted,
        load_average_after => &report.load_average_after,
        rounds => report.rounds,
        seconds => report.seconds,
        total => report.total.map(size::show),
        sessions => report.sessions,
        filled => report.filled,
        targets => Value::from_iter(targets),
        has_pids => report.targets.iter().any(|target| !target.pids.is_empty()),
        rows => Value::from_iter(report.measurements.iter().map(row)),
        sweeps => super::sweep::figures(report),
        shapes => Value::from_iter(shapes.iter().map(|of| section(report, of))),
    };
    html::page(&title, include_str!("report.html"), context)
}

fn row(measurement: &Measurement) -> Value {
    let median = measurement.median();
    let latencies = [
        median.p50_us,
        median.p90_us,
        median.p99_us,
        median.p999_us,
        median.max_us,
    ];
    context! {
        shape => &measurement.shape.name,
        target => &measurement.target,
        iops => format!("{:.0}", median.iops),
        mb_per_s => format!("{:.1}", median.mb_per_s),
        latencies => latencies.map(|us| format!("{us:.0}")),
        errors => measurement.errors(),
        cpu => median.target_us_per_io.map(|us| format!("{us:.1}")),
        memory => median.target_resident_bytes.map(|bytes| size::show((bytes as u64) >> 20 << 20)),
        ratio => measurement.ratio.map(|ratio| format!("{ratio:.2}")),
    }
}

/// One shape on all targets.
fn section(report: &Report, of: &[&Measurement]) -> Value {
    let shape = &of[0].shape;
    let colour = |measurement: &Measurement| {
        let position = report
            .targets
            .iter()
            .position(|target| target.name == measurement.target);
        format!("s{}", position.unwrap_or(0) % COLOURS)
    };
    // Rounds are drawn one after the other, each as long as it took on the slowest target.
    let mut starts = Vec::new();
    let mut seconds = 0.0;
    for round in 0..of
        .iter()
        .map(|measurement| measurement.rounds.len())
        .max()
        .unwrap_or(0)
    {
        starts.push(seconds);
        seconds += of
            .iter()
            .filter_map(|m| m.rounds.get(round))
            .map(|round| round.seconds)
            .fold(0.0, f64::max);
    }
    let plot = |what: &str, axis, figures: &[(&str, Figure)]| {
        let pairs = figures
            .iter()
            .flat_map(|figure| of.iter().map(move |measurement| (figure, measurement)));
        let lines = pairs.map(|((style, figure), m)| Line {
            class: format!("{} {style}", colour(m)),
            points: points(m, &starts, *figure),
        });
        let markers = starts.iter().skip(1).map(|&at_s| Marker {
            class: "round",
            at_s,
            label: String::new(),
        });
        let title = format!("{what} of {} over time", shape.name);
        Plot {
            title,
            seconds,
            axis,
            lines: lines.collect(),
            markers: markers.collect(),
            bands: Vec::new(),
        }
        .svg()
    };
    let (unit, rate): (&str, Figure) = if shape.block_size >= LARGE_REQUEST_BYTES {
        ("MB/s", |point| Some(point.mb_per_s))
    } else {
        ("IOPS", |point| Some(point.iops))
    };
    context! {
        name => &shape.name,
        description => shape.words(),
        keys => Value::from_iter(of.iter().map(|m| context! { class => colour(m), target => &m.target })),
        unit,
        throughput => plot(unit, Axis::Rate, &[("", rate)]),
        latency => plot("latency", Axis::Latency, &LATENCIES),
        complaints => Value::from_iter(of.iter().filter_map(|measurement| measurement.complaint())),
    }
}

/// A figure over all rounds, with gaps between rounds and where no request completed.
fn points(measurement: &Measurement, starts: &[f64], figure: Figure) -> Vec<Option<(f64, f64)>> {
    let rounds = measurement
        .rounds
        .iter()
        .zip(starts)
        .flat_map(|(round, start)| {
            let points = round
                .series
                .iter()
                .map(move |point| Some((start + point.at_s + point.seconds / 2.0, figure(point)?)));
            points.chain([None])
        });
    rounds.collect()
}

//! The sweep over concurrency: small synchronous requests from more and more clients.

use minijinja::{Value, context};

use super::output::Report;
use super::shape::Shape;
use crate::html::plot::{Axis, Line, Plot};
use crate::{render, size};

/// Request sizes in bytes.
const SIZES: [u64; 3] = [512, 1 << 10, 10 << 10];
/// Each client has one request in flight.
const CLIENTS: [usize; 3] = [1, 20, 40];
/// Characters in the longest bar of the text plot.
const BAR_WIDTH: f64 = 40.0;

/// The shapes of the sweep. A write is synchronous in that it is durable before it completes.
pub fn shapes() -> Vec<Shape> {
    let series = [0, 100]
        .into_iter()
        .flat_map(|reads| SIZES.map(|bytes| (reads, bytes)));
    series
        .flat_map(|(reads, bytes)| {
            CLIENTS.map(|clients| Shape::custom(bytes, reads, false, clients, reads == 0))
        })
        .collect()
}

/// One direction on one target: for each request size, the IOPS by number of clients.
struct Panel {
    title: String,
    curves: Vec<Curve>,
}

struct Curve {
    request_bytes: u64,
    points: Vec<CurvePoint>,
}

#[derive(Clone, Copy)]
struct CurvePoint {
    clients: usize,
    iops: f64,
}

/// Nothing unless the run was a sweep.
fn panels(report: &Report) -> Vec<Panel> {
    let panel = |target: &str, writes: bool| {
        let curve = |bytes: u64| {
            let all = report.measurements.iter();
            let all = all.filter(|m| {
                m.target == target && m.shape.writes() == writes && m.shape.block_size == bytes
            });
            let points = all.map(|m| CurvePoint {
                clients: m.shape.queue_depth * usize::from(report.sessions),
                iops: m.median().iops,
            });
            Curve {
                request_bytes: bytes,
                points: points.collect(),
            }
        };
        let title = format!(
            "{} per second on {target}",
            if writes {
                "Synchronous writes"
            } else {
                "Reads"
            }
        );
        Panel {
            title,
            curves: SIZES.map(curve).into(),
        }
    };
    if !report.sweep {
        return Vec::new();
    }
    report
        .targets
        .iter()
        .flat_map(|target| [true, false].map(|writes| panel(&target.name, writes)))
        .collect()
}

/// Bar charts for a terminal, one for each panel.
pub fn charts(report: &Report) -> Vec<String> {
    let chart = |panel: Panel| {
        let points = || {
            panel.curves.iter().flat_map(|curve| {
                curve
                    .points
                    .iter()
                    .map(move |point| (curve.request_bytes, *point))
            })
        };
        let highest = points().map(|(_, point)| point.iops).fold(1.0, f64::max);
        let rows = points().map(|(bytes, CurvePoint { clients, iops })| {
            let bar = "#".repeat((iops / highest * BAR_WIDTH).ceil() as usize);
            [
                size::show(bytes),
                clients.to_string(),
                format!("{iops:.0}"),
                bar,
            ]
        });
        format!(
            "{}\n{}",
            panel.title,
            render::table(["SIZE", "CLIENTS", "IOPS", ""], rows)
        )
    };
    panels(report).into_iter().map(chart).collect()
}

/// The plots of the HTML report, one for each panel.
pub(super) fn figures(report: &Report) -> Value {
    let counts = CLIENTS.map(|clients| (clients * usize::from(report.sessions)) as f64);
    let class = |index: usize| format!("s{index}");
    let figure = |Panel { title, curves }| {
        let lines = curves.iter().enumerate().map(|(index, curve)| Line {
            class: class(index),
            points: curve
                .points
                .iter()
                .map(|point| Some((point.clients as f64, point.iops)))
                .collect(),
        });
        let lines = lines.collect();
        let seconds = counts[counts.len() - 1];
        let plot = Plot {
            title: title.clone(),
            seconds,
            axis: Axis::Rate,
            lines,
            ..Plot::default()
        };
        let keys = SIZES
            .iter()
            .enumerate()
            .map(|(at, bytes)| context! { class => class(at), size => size::show(*bytes) });
        context! { title, keys => Value::from_iter(keys), plot => plot.svg_over(counts.map(|n| (n, n.to_string()))) }
    };
    panels(report).into_iter().map(figure).collect()
}

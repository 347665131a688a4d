//! The HTML report of a drill: a summary, then each scenario's IOPS and latency over time with its
//! faults marked.

use std::time::Duration;

use cli_tools::html;
use cli_tools::html::plot::{Axis, Line, Marker, Plot};
use minijinja::value::Serde;
use minijinja::{Value, context};

use super::results::{EventKind, Results, ScenarioResult, milliseconds};
use super::scratch::QUEUE_DEPTH;
use super::shares::{self, ShareResult};
use super::timeline::{Sample, coarsen};
use crate::{render, size};

/// More points than this make a line look like noise.
const MAX_POINTS: usize = 80;

/// The page.
pub fn page(results: &Results) -> String {
    let title = format!("Failover drill on {}", results.cluster);
    let scenarios = || results.scenarios.iter();
    let worst_stall = |restart: bool| {
        let of_kind = scenarios()
            .filter(|result| result.scenario.is_restart() == restart && !result.events.is_empty());
        let worst = of_kind.max_by(|a, b| a.longest_stall_ms.total_cmp(&b.longest_stall_ms));
        worst.map(|result| context! { time => milliseconds(result.longest_stall_ms), scenario => Serde(&result.scenario) })
    };
    let context = context! {
        title => &title,
        version => results.version,
        backend => results.backend,
        date => html::date(results.began_unix_ms),
        duration => render::span(Duration::from_secs_f64(results.seconds)),
        passed => results.verdict().is_ok(),
        interrupted => results.interrupted,
        errors => &results.errors,
        passed_count => scenarios().filter(|result| result.passed()).count(),
        data_wrong => scenarios().any(|result| result.data_correct == Some(false)),
        data_verified => !results.scenarios.is_empty() && scenarios().all(|result| result.data_correct == Some(true)),
        failover_stall => worst_stall(false),
        restart_stall => worst_stall(true),
        scenarios => Value::from_iter(scenarios().map(section)),
        skipped => Serde(&results.skipped),
        scratch_size => size::show(results.scratch_bytes),
        scratch_replicas => results.scratch_replicas,
        share_caveat => shares::CAVEAT,
        queue_depth => QUEUE_DEPTH,
        affected_volumes => &results.affected_volumes,
    };
    html::page(&title, include_str!("report.html"), context)
}

fn section(result: &ScenarioResult) -> Value {
    let samples = coarsen(&result.timeline, result.timeline.len().div_ceil(MAX_POINTS));
    let line = |class: &str, value: fn(&Sample) -> Option<f64>| Line {
        class: class.into(),
        points: samples
            .iter()
            .map(|sample| Some((sample.at_s + sample.seconds / 2.0, value(sample)?)))
            .collect(),
    };
    let iops = vec![line("s0", |sample| Some(sample.iops()))];
    let latency = vec![
        line("s3", |sample| {
            (sample.commands > 0).then_some(sample.max_ms * 1e3)
        }),
        line("s5", |sample| {
            (sample.commands > 0).then_some(sample.mean_ms * 1e3)
        }),
    ];
    context! {
        name => Serde(&result.scenario),
        description => result.scenario.description(),
        victims => &result.victims,
        method => result.method,
        figures => result.figures(),
        resync_latency => result.resync_latency(),
        shares => result.shares.iter().map(ShareResult::cells).collect::<Vec<_>>(),
        data => result.data(),
        data_correct => result.data_correct,
        passed => result.passed(),
        error => &result.error,
        iops => plot(result, "IOPS", Axis::Rate, iops),
        latency => plot(result, "Latency", Axis::Latency, latency),
    }
}

fn plot(result: &ScenarioResult, what: &str, axis: Axis, lines: Vec<Line>) -> Value {
    let seconds = result
        .timeline
        .last()
        .map_or(0.0, |sample| sample.at_s + sample.seconds);
    let events = |kind| result.events.iter().filter(move |event| event.kind == kind);
    let first = |kind| events(kind).next().map(|event| event.at_s);
    // A period whose end was never reached lasts to the end of the plot.
    let band = |class, from, to| Some((class, first(from)?..first(to).unwrap_or(seconds)));
    let bands = [
        band("fault", EventKind::Fault, EventKind::Mended),
        band("resync", EventKind::Mended, EventKind::Healthy),
    ];
    let markers = events(EventKind::Fault).map(|event| Marker {
        class: "fault",
        at_s: event.at_s,
        label: event.text.clone(),
    });
    let title = format!("{what} during {}", result.scenario);
    Plot {
        title,
        seconds,
        axis,
        lines,
        bands: bands.into_iter().flatten().collect(),
        markers: markers.collect(),
    }
    .svg()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drill::scenario::Scenario;

    #[test]
    fn a_failed_drill_says_so_and_keeps_messages_as_text() {
        let result = ScenarioResult {
            data_correct: Some(false),
            error: Some("<script>".into()),
            ..ScenarioResult::new(Scenario::CutNode, "a command")
        };
        let page = page(&Results {
            scenarios: vec![result],
            ..Results::default()
        });
        assert!(
            page.contains("Failed") && page.contains("WRONG") && page.contains("&lt;script&gt;"),
            "{page}"
        );
        assert!(
            !page.contains("<script") && !page.contains("Every byte right"),
            "{page}"
        );
    }
}

//! `cluster set-cluster`.

use std::time::Duration;

use clap::Args;
use client::admin::Admin;
use jiff::{Span, SpanRelativeTo};
use proto::cluster::SettingsUpdate;

use crate::failure::Outcome;
use crate::{render, size};

/// `cluster set-cluster`. As in the request, 0 stands for `never` and `none`.
#[derive(Debug, Args)]
pub struct SetClusterArgs {
    /// Rebuild a replica elsewhere once its node or disk has been gone this long, such as 10m, or `never`
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    rebuild_after: Option<u64>,
    /// Most bytes per second for all rebuilds and moves together, such as 200MiB, or `none`
    #[arg(long, value_name = "RATE", value_parser = rate)]
    rebuild_limit: Option<u64>,
    /// Scrub each volume this often, such as 30d, or `never`
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    scrub_every: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn milliseconds(text: &str) -> Result<u64, String> {
    if text == "never" {
        return Ok(0);
    }
    let duration = text.parse::<Span>().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let milliseconds = duration.ok().and_then(|duration| u64::try_from(duration.as_millis()).ok());
    let advice = "expected `never`, or a time of at least 1s in s, m, h, d or w, such as 10m or 1h30m";
    milliseconds.filter(|milliseconds| *milliseconds >= 1_000).ok_or_else(|| advice.to_owned())
}

fn rate(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    size::parse_rate(text).map_err(|bad| bad.to_string())
}

pub(super) async fn run(admin: &Admin, args: SetClusterArgs) -> Outcome {
    let SetClusterArgs { rebuild_after: rebuild_after_ms, rebuild_limit, scrub_every: scrub_every_ms, json } = args;
    let settings = admin.set_cluster(SettingsUpdate { rebuild_after_ms, rebuild_limit, scrub_every_ms }).await?;
    if json {
        render::json(&settings);
        return Ok(());
    }
    let time = |ms: Option<u64>| ms.map_or("never".to_owned(), |ms| render::span(Duration::from_millis(ms)));
    let limit = settings.rebuild_limit.map_or("none".to_owned(), |limit| format!("{}/s", size::show(limit)));
    let rows = [
        ["rebuild-after".to_owned(), time(settings.rebuild_after_ms)],
        ["rebuild-limit".to_owned(), limit],
        ["scrub-every".to_owned(), time(settings.scrub_every_ms)],
    ];
    render::line(render::table(["SETTING", "VALUE"], rows));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit_and_zero_is_not_never() {
        for (text, expected) in [("never", 0), ("10m", 600_000), ("1h30m", 5_400_000), ("2w", 14 * 86_400_000)] {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        for text in ["", "10", "0s", "-5m", "1mo", "soon"] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
    }
}

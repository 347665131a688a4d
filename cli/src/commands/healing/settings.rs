//! `cluster set-cluster`.

use std::time::Duration;

use clap::Args;
use client_admin::admin::Admin;
use jiff::{Span, SpanRelativeTo};
use proto_cluster::cluster::{HealingSettings, SettingsUpdate};

use crate::failure::Outcome;
use crate::{render, size};

/// `cluster set-cluster`. As in the request, 0 stands for `never` and `none`.
#[derive(Debug, Args)]
pub struct SetClusterArgs {
    /// Rebuild a replica elsewhere once its node or disk has been gone this long, such as 10m, or
    /// `never`
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    rebuild_after: Option<u64>,
    /// Most bytes per second for all rebuilds and moves together, such as 200MiB, or `none`
    #[arg(long, value_name = "RATE", value_parser = rate)]
    rebuild_limit: Option<u64>,
    /// Percentage of a busy disk's time for resyncs, rebuilds, scrubs and backups, from 1 to 100
    #[arg(long, value_name = "PERCENT", value_parser = share)]
    background_share: Option<u64>,
    /// Scrub each volume this often, such as 30d, or `never`
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    scrub_every: Option<u64>,
    /// How long a host that shuts down may keep serving other hosts, from 1s to 20m
    #[arg(long, value_name = "TIME", value_parser = shutdown_time)]
    shutdown_wait: Option<u64>,
    /// Keep deleted volumes recoverable for this long, such as 1d, or `off`
    #[arg(long, value_name = "TIME", value_parser = trash_time)]
    trash: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn milliseconds(text: &str) -> Result<u64, String> {
    if text == "never" {
        return Ok(0);
    }
    let duration = text
        .parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let milliseconds = duration
        .ok()
        .and_then(|duration| u64::try_from(duration.as_millis()).ok());
    let advice =
        "expected `never`, or a time of at least 1s in s, m, h, d or w, such as 10m or 1h30m";
    milliseconds
        .filter(|milliseconds| *milliseconds >= 1_000)
        .ok_or_else(|| advice.to_owned())
}

fn trash_time(text: &str) -> Result<u64, String> {
    if text == "off" {
        return Ok(0);
    }
    milliseconds(text)
        .map_err(|advice| advice.replace("never", "off"))
        .and_then(|ms| match ms {
            // Unlike the other times, `never` could mean either of two opposite things.
            0 => Err("expected `off`, or a time such as 1d".to_owned()),
            ms => Ok(ms),
        })
}

fn shutdown_time(text: &str) -> Result<u64, String> {
    milliseconds(text)
        .ok()
        .filter(|ms| HealingSettings::SHUTDOWN_WAITS_MS.contains(ms))
        .ok_or_else(|| "expected a time from 1s to 20m, such as 3m".to_owned())
}

fn share(text: &str) -> Result<u64, String> {
    match text.trim_suffix('%').parse() {
        Ok(percent) if HealingSettings::BACKGROUND_SHARES.contains(&percent) => Ok(percent),
        _ => Err("expected a percentage from 1 to 100, such as 25".to_owned()),
    }
}

fn rate(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    size::parse_rate(text).map_err(|bad| bad.to_string())
}

pub(super) async fn run(admin: &Admin, args: SetClusterArgs) -> Outcome {
    let SetClusterArgs {
        rebuild_after: rebuild_after_ms,
        rebuild_limit,
        background_share,
        scrub_every: scrub_every_ms,
        shutdown_wait: shutdown_wait_ms,
        trash,
        json,
    } = args;
    if let Some(keep_ms) = trash {
        admin.set_trash_time(keep_ms).await?;
    }
    let trash_ms = Some(admin.status().await?.view.trash_ms).filter(|ms| *ms > 0);
    let settings = admin
        .set_cluster(SettingsUpdate {
            rebuild_after_ms,
            rebuild_limit,
            scrub_every_ms,
            background_share,
            shutdown_wait_ms,
        })
        .await?;
    if json {
        let mut value = serde_json::json!(settings);
        value["background_share"] = settings.background_percent().into();
        value["shutdown_wait_ms"] = settings.shutdown_limit_ms().into();
        value["trash_ms"] = serde_json::json!(trash_ms);
        render::json(&value);
        return Ok(());
    }
    let time = |ms: Option<u64>| {
        ms.map_or("never".to_owned(), |ms| {
            render::span(Duration::from_millis(ms))
        })
    };
    let limit = settings.rebuild_limit.map_or("none".to_owned(), |limit| {
        format!("{}/s", size::show(limit))
    });
    let rows = [
        ["rebuild-after".to_owned(), time(settings.rebuild_after_ms)],
        ["rebuild-limit".to_owned(), limit],
        [
            "background-share".to_owned(),
            format!("{}%", settings.background_percent()),
        ],
        ["scrub-every".to_owned(), time(settings.scrub_every_ms)],
        [
            "shutdown-wait".to_owned(),
            time(Some(settings.shutdown_limit_ms())),
        ],
        [
            "trash".to_owned(),
            trash_ms.map_or("off".to_owned(), |ms| time(Some(ms))),
        ],
    ];
    render::line(render::table(["SETTING", "VALUE"], rows));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit_and_zero_is_not_never() {
        for (text, expected) in [
            ("never", 0),
            ("10m", 600_000),
            ("1h30m", 5_400_000),
            ("2w", 14 * 86_400_000),
        ] {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        for text in ["", "10", "0s", "-5m", "1mo", "soon"] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
    }
}

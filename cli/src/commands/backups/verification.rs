//! `cluster verify-repository` and `set-verification`.

use std::time::Duration;

use clap::Args;
use cli_base::time;
use client_admin::admin::Admin;
use proto_cluster::cluster::VerificationPlan;
use serde_json::json;

use super::jobs::{JobArgs, watch};
use crate::commands::job_limit;
use crate::failure::Outcome;
use crate::{render, size};

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The repository
    repository: String,
    /// Check that every backup's index and packs exist, and download no data
    #[arg(long)]
    structure_only: bool,
    #[command(flatten)]
    job: JobArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// The repository; without options, its settings are only shown
    repository: String,
    /// How often the structure is checked, from 10s to 366d, or `never` [initially: 1d]
    #[arg(long, value_name = "TIME", value_parser = interval)]
    every: Option<Interval>,
    /// The time in which those checks read all data, one share each, or `never` [initially: 30d]
    #[arg(long, value_name = "TIME", value_parser = interval)]
    read_all_every: Option<Interval>,
    /// How often each volume's newest backup is restored to a scratch volume and compared, or
    /// `never` [initially: never]
    #[arg(long, value_name = "TIME", value_parser = interval)]
    drill_every: Option<Interval>,
    /// Most bytes per second that each check or drill downloads [initially: 50MiB]
    #[arg(long, value_name = "RATE", value_parser = job_limit::parse)]
    limit: Option<u64>,
    /// Stop the checks and the drills
    #[arg(long, conflicts_with_all = ["every", "drill_every"])]
    off: bool,
}

/// Milliseconds, or `None` for never.
#[derive(Clone, Copy, Debug)]
struct Interval(Option<u64>);

fn interval(text: &str) -> Result<Interval, String> {
    if text == "never" {
        Ok(Interval(None))
    } else {
        time::interval(text).map(|ms| Interval(Some(ms)))
    }
}

pub(super) async fn verify(admin: &Admin, args: VerifyArgs) -> Outcome {
    let name = &args.repository;
    let id = admin
        .verify_repository(name, !args.structure_only, args.job.limit)
        .await?;
    if let Some(job) = watch(admin, id, args.job.no_wait, json!({"repository": name})).await? {
        let read_bytes = job.progress.transferred_bytes;
        render::line(if args.structure_only {
            format!("no missing data was found in {name}")
        } else if read_bytes == 0 {
            format!("no backup data was read from {name}")
        } else {
            format!(
                "the checked backups in {name} are intact; {} downloaded",
                size::show(read_bytes)
            )
        });
    }
    Ok(())
}

pub(super) async fn set(admin: &Admin, args: SetArgs) -> Outcome {
    let name = &args.repository;
    let known = admin.verification_plan(name).await?;
    let chosen =
        |given: Option<Interval>, known: Option<u64>| given.map_or(known, |interval| interval.0);
    let plan = VerificationPlan {
        every_ms: if args.off {
            None
        } else {
            chosen(args.every, known.every_ms)
        },
        read_all_every_ms: chosen(args.read_all_every, known.read_all_every_ms),
        drill_every_ms: if args.off {
            None
        } else {
            chosen(args.drill_every, known.drill_every_ms)
        },
        limit: args.limit.unwrap_or(known.limit),
    };
    if plan != known {
        admin.set_verification(name, plan).await?;
    }
    render::result(&json!({"repository": name, "verification": plan}));
    render::line(format!("verification of {name}: {}", plan_words(&plan)));
    Ok(())
}

pub(super) fn plan_words(plan: &VerificationPlan) -> String {
    let words = |ms: Option<u64>| match ms {
        Some(ms) => format!("every {}", render::span(Duration::from_millis(ms))),
        None => "never".to_owned(),
    };
    format!(
        "structure {}; all data {}; restore drills {}; at most {}/s",
        words(plan.every_ms),
        words(plan.every_ms.and(plan.read_all_every_ms)),
        words(plan.drill_every_ms),
        size::show(plan.limit)
    )
}

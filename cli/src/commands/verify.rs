//! `cluster verify-volume` and `scrub-volume`.

use std::path::Path;

use clap::Args;
use proto_base::limits::BLOCK_SIZE;
use serde_json::{Value, json};

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::verify::{Found, compare};
use crate::{render, size};

/// `cluster verify-volume`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The volume
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster scrub-volume`.
#[derive(Debug, Args)]
pub struct ScrubArgs {
    /// The volume
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// `cluster verify-volume`.
///
/// # Errors
/// If replicas differ, a replica was skipped, or no gateway could run the comparison.
pub async fn verify(config: Option<&Path>, args: VerifyArgs) -> Outcome {
    run(config, &args.name, OnDifference::Report, args.json).await
}

/// `cluster scrub-volume`.
///
/// # Errors
/// If a difference was not repaired, and otherwise as [`verify`].
pub async fn scrub(config: Option<&Path>, args: ScrubArgs) -> Outcome {
    run(config, &args.name, OnDifference::Repair, args.json).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDifference {
    Report,
    Repair,
}

async fn run(config: Option<&Path>, name: &str, action: OnDifference, as_json: bool) -> Outcome {
    let repair = action == OnDifference::Repair;
    let cluster = Cluster::find(config)?;
    let found = compare(&cluster, name, repair, !as_json).await?;
    print_result(name, &found, repair, as_json)
}

fn print_result(name: &str, found: &Found, repair: bool, as_json: bool) -> Outcome {
    let verdict = found.check(name, repair);
    if as_json {
        let differences: Vec<Value> = found
            .told
            .iter()
            .map(|difference| {
                json!({"mirror": difference.mirror, "mirror_id": difference.id, "block": difference.block,
                       "volume_byte": difference.volume_byte, "what": difference.what,
                       "replicas": difference.replicas, "places": difference.places})
            })
            .collect();
        let listed = |replicas: &[(String, String)]| -> Vec<Value> {
            replicas
                .iter()
                .map(|(place, why)| json!({"replica": place, "why": why}))
                .collect()
        };
        render::json(&json!({
            "volume": name, "blocks_compared": found.compared, "differences": found.differences,
            "repaired": found.repaired, "skipped": listed(&found.skipped), "ignored": listed(&found.ignored),
            "different_blocks": differences,
            "equal": verdict.is_ok(),
        }));
    } else {
        for (place, why) in found.skipped.iter().chain(&found.ignored) {
            render::line(format!("not compared: {place}: {why}"));
        }
        let repaired = if repair {
            format!(", {} repaired", found.repaired)
        } else {
            String::new()
        };
        render::line(format!(
            "volume {name}: {} blocks ({}) compared, {} differ{repaired}",
            found.compared,
            size::show(found.compared * BLOCK_SIZE),
            found.differences
        ));
    }
    Ok(verdict?)
}

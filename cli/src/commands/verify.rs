//! `cluster verify-volume` and `scrub-volume`.

use std::path::Path;

use clap::Args;
use proto::limits::BLOCK_SIZE;
use serde_json::{Value, json};

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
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
    let cluster = Cluster::find(config)?;
    let found = compare(&cluster, &args.name, false, !args.json).await?;
    print_result(&args.name, &found, false, args.json)
}

/// `cluster scrub-volume`.
///
/// # Errors
/// If a difference was not repaired, and otherwise as [`verify`].
pub async fn scrub(config: Option<&Path>, args: ScrubArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let found = compare(&cluster, &args.name, true, !args.json).await?;
    // The scrub has run even if the cluster cannot list that.
    let _ = cluster.control.note_command(&args.name, &format!("scrubbed volume {}", args.name)).await;
    print_result(&args.name, &found, true, args.json)
}

fn print_result(name: &str, found: &Found, repair: bool, as_json: bool) -> Outcome {
    let left = found.differences - found.repaired.min(found.differences);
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
        let skipped: Vec<Value> =
            found.skipped.iter().map(|(place, why)| json!({"replica": place, "why": why})).collect();
        render::json(&json!({
            "volume": name, "blocks_compared": found.compared, "differences": found.differences,
            "repaired": found.repaired, "skipped": skipped, "different_blocks": differences,
            "equal": left == 0 && found.skipped.is_empty(),
        }));
    } else {
        for (place, why) in &found.skipped {
            render::line(format!("not compared: {place}: {why}"));
        }
        let repaired = if repair { format!(", {} repaired", found.repaired) } else { String::new() };
        render::line(format!(
            "volume {name}: {} blocks ({}) compared, {} differ{repaired}",
            found.compared,
            size::show(found.compared * BLOCK_SIZE),
            found.differences
        ));
    }
    if left > 0 {
        let next = match repair {
            false => format!("`cluster scrub-volume {name}` repairs what it can"),
            true => "check the nodes' disks and logs".into(),
        };
        return Err(Failure::new(format!("volume {name}: {left} blocks differ between replicas")).next(next));
    }
    if !found.skipped.is_empty() {
        return Err(Failure::new(format!(
            "volume {name}: no differences found, but {} replicas could not be compared",
            found.skipped.len()
        ))
        .next("bring them back in sync (`cluster status` shows the cause), then repeat the command"));
    }
    Ok(())
}

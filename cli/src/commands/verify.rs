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
/// Where replicas differ, where one could not be compared, and where nobody could compare.
pub async fn verify(config: Option<&Path>, args: VerifyArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let found = compare(&cluster, &args.name, false, !args.json).await?;
    tell(&args.name, &found, false, args.json)
}

/// `cluster scrub-volume`.
///
/// # Errors
/// Where something is wrong that was not repaired, and as for `verify-volume`.
pub async fn scrub(config: Option<&Path>, args: ScrubArgs) -> Outcome {
    let cluster = Cluster::find(config)?;
    let found = compare(&cluster, &args.name, true, !args.json).await?;
    tell(&args.name, &found, true, args.json)
}

fn tell(name: &str, found: &Found, repair: bool, as_json: bool) -> Outcome {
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
            true => "look at the nodes' disks and logs".into(),
        };
        return Err(Failure::new(format!("volume {name}: {left} blocks differ between replicas")).next(next));
    }
    if !found.skipped.is_empty() {
        return Err(Failure::new(format!(
            "volume {name}: what could be compared is equal, but {} replicas could not be",
            found.skipped.len()
        ))
        .next("bring them back (`cluster status` tells why they are not in sync), then repeat it"));
    }
    Ok(())
}

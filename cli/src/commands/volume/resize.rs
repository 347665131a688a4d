//! `cluster resize-volume`.

use std::path::Path;

use clap::Args;
use client_admin::admin::{NewSize, Resized};
use proto_cluster::cluster::Protocol;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::volume::find;
use crate::{render, size, status};

/// `cluster resize-volume`.
#[derive(Debug, Args)]
pub struct ResizeArgs {
    /// The volume
    name: String,
    /// The new size, such as 200GiB, or the growth, such as +50GiB; volumes do not shrink
    #[arg(long, value_parser = new_size, allow_hyphen_values = true)]
    size: NewSize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn new_size(text: &str) -> Result<NewSize, String> {
    let parsed = match text.split_at_checked(1) {
        Some(("-", _)) => return Err("volumes do not shrink".into()),
        Some(("+", more)) => size::parse_blocks(more).map(NewSize::More),
        _ => size::parse_blocks(text).map(NewSize::Total),
    };
    parsed.map_err(|bad| bad.to_string())
}

/// `cluster resize-volume`: returns once initiators see the new size.
///
/// # Errors
/// If the size is smaller than the volume, or a node cannot provide the space. The volume then
/// keeps its size.
pub async fn resize(config: Option<&Path>, args: ResizeArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let name = &args.name;
    let Resized {
        status,
        previous_bytes,
        pending_nodes,
    } = admin.resize_volume(name, args.size).await?;
    let volume = find(&status, name)?;
    if args.json {
        render::json(&status::volume_json(&status, volume));
    } else if volume.size == previous_bytes {
        render::line(format!(
            "volume {name} already has {}",
            size::show(volume.size)
        ));
    } else {
        render::line(format!(
            "volume {name} grew from {} to {}",
            size::show(previous_bytes),
            size::show(volume.size)
        ));
        if !pending_nodes.is_empty() {
            render::line(format!(
                "the replicas on {} grow when they are back in service",
                pending_nodes.join(", ")
            ));
        }
        if volume.export.is_some() {
            render::line(match volume.protocol() {
                Protocol::Iscsi => {
                    "on a Linux initiator, run `iscsiadm -m session --rescan`, then grow the file system"
                }
                Protocol::Nvme => {
                    "connected hosts see the new size by themselves; grow the file system there"
                }
            });
        }
    }
    Ok(())
}

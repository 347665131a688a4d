//! `cluster resize-volume`.

use std::path::Path;

use clap::Args;
use client_admin::admin::{NewSize, ResizeCopy, ResizePlan, Resized};
use proto_cluster::cluster::Protocol;
use proto_placement::growth::IfFull;

use crate::admin::SchedulerEstimator;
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
    /// Refuse if a pool lacks room, instead of moving replicas
    #[arg(long)]
    no_move: bool,
    /// Do not wait for replicas to move; `cluster list-jobs` shows the progress
    #[arg(long)]
    no_wait: bool,
    /// Only list the moves
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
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
    let if_full = if args.no_move {
        IfFull::Refuse
    } else {
        IfFull::Move
    };
    if args.dry_run {
        show_plan(&args, &admin.plan_resize(name, args.size, if_full).await?);
        return Ok(());
    }
    let started = admin.start_resize(name, args.size, if_full).await?;
    if let Some(earlier) = started.replaced_bytes {
        render::aside(format!(
            "the request for {} is withdrawn",
            size::show(earlier)
        ));
    }
    if started.is_job {
        if !started.copies.is_empty() {
            render::aside(copy_table(&started.copies));
        }
        render::aside(format!(
            "volume {name} grows to {} once its replicas have moved, also without this command; \
             `cluster cancel-job resize:{name}` stops that",
            size::show(started.size_bytes)
        ));
        if args.no_wait {
            if args.json {
                let status = admin.status().await?;
                render::json(&status::volume_json(&status, find(&status, name)?));
            }
            return Ok(());
        }
        admin.wait_for_room(&started, &SchedulerEstimator).await?;
    }
    let Resized {
        status,
        previous_bytes,
        pending_nodes,
    } = admin.finish_resize(&started).await?;
    // The volume may have been renamed while its replicas moved.
    let name = status
        .view
        .volume(started.volume)
        .map_or(name, |volume| &volume.name);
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
        if volume.share().is_some() {
            render::line("the share's server grows the file system by itself");
        } else if volume.export.is_some() {
            render::line(match volume.protocol() {
                Protocol::Iscsi => {
                    "on a Linux initiator, run `iscsiadm -m session --rescan`, and with multipath \
                     `multipathd resize map MAP`; then grow the file system"
                }
                Protocol::Nvme => {
                    "connected hosts see the new size by themselves; grow the file system there"
                }
            });
        }
    }
    Ok(())
}

fn copy_table(copies: &[ResizeCopy]) -> String {
    let rows = copies.iter().map(|copy| {
        [
            copy.mirror.to_string(),
            size::show(copy.size_bytes),
            copy.from.clone(),
            copy.to.clone(),
        ]
    });
    render::table(["MIRROR", "SIZE", "FROM", "TO"], rows)
}

fn show_plan(args: &ResizeArgs, plan: &ResizePlan) {
    if args.json {
        return render::json(plan);
    }
    let growth = format!(
        "volume {} would grow from {} to {}",
        args.name,
        size::show(plan.previous_bytes),
        size::show(plan.size_bytes)
    );
    if let Some(earlier) = plan.replaced_bytes {
        render::line(format!(
            "the request for {} would be withdrawn",
            size::show(earlier)
        ));
    }
    if plan.size_bytes == plan.previous_bytes {
        render::line(format!(
            "volume {} already has {}",
            args.name,
            size::show(plan.size_bytes)
        ));
    } else if plan.moves.is_empty() {
        render::line(format!("{growth}, and no replica would move"));
    } else {
        render::line(format!("{growth} after these moves:"));
        render::line(copy_table(&plan.moves));
    }
    if !plan.may_purge.is_empty() {
        render::line(format!(
            "for the room, the trash may lose {}",
            plan.may_purge.join(", ")
        ));
    }
}

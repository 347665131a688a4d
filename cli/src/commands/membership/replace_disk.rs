//! `cluster replace-disk`.

use clap::Args;
use client_admin::admin::{Admin, ReplaceDisk};
use serde_json::json;

use crate::failure::{Failure, Outcome};
use crate::render;

/// Arguments of `replace-disk`.
#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// The failing or missing disk, by its device (server2/sdc), its pool (server2/disks.3) or its
    /// serial number
    #[arg(value_name = "NODE/DISK")]
    disk: String,
    /// An empty device on that node, such as /dev/sdg
    device: String,
    /// Return once the replacement has started; `cluster status` shows it
    #[arg(long)]
    no_wait: bool,
}

pub(super) async fn run(admin: &Admin, args: ReplaceArgs) -> Outcome {
    let ReplaceArgs {
        disk: old,
        device,
        no_wait,
    } = args;
    let Some((node, disk)) = old
        .split_once('/')
        .filter(|(node, disk)| !node.is_empty() && !disk.is_empty())
    else {
        return Err(
            Failure::usage(format!("{old:?} does not name a node and a disk"))
                .next("write NODE/DISK, such as server2/sdc"),
        );
    };
    let request = ReplaceDisk {
        node: node.to_owned(),
        disk: disk.to_owned(),
        device: device.clone(),
    };
    let result = |state: &str| {
        render::result(&json!({"node": node, "disk": disk, "device": device, "state": state}))
    };
    if !admin.replace_disk(&request).await? {
        result("started");
        if no_wait {
            render::line(format!(
                "the replacement of {old} has started; `cluster status` shows it"
            ));
            return Ok(());
        }
        render::aside(format!(
            "the replacement of {old} has started; it continues if this command is interrupted"
        ));
        admin.wait_disk_replaced(&request).await?;
    }
    result("complete");
    render::line(format!(
        "{device} has replaced {old}; the old disk can be removed"
    ));
    Ok(())
}

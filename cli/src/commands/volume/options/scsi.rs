//! How a volume appears as a SCSI logical unit, in the volume verbs.

use clap::Args;
use proto_cluster::cluster::{ScsiChange, ScsiOptions, VolumeInfo};

use crate::size;

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    /// Logical block size that initiators see: 512 or 4096. It cannot be changed later, and ESXi
    /// needs 512
    #[arg(long, visible_alias = "logical-block-size", value_name = "BYTES", default_value_t = ScsiOptions::DEFAULT_BLOCK_BYTES, value_parser = block_size)]
    block_size: u32,
    /// Refuse writes from every initiator
    #[arg(long)]
    read_only: bool,
}

fn block_size(text: &str) -> Result<u32, &'static str> {
    match size::parse(text) {
        Ok(bytes @ (512 | 4096)) => Ok(bytes as u32),
        _ => Err("the logical block size must be 512 or 4096"),
    }
}

impl Create {
    pub fn options(&self) -> ScsiOptions {
        ScsiOptions::new(self.block_size, self.read_only)
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {
    /// Refuse writes from every initiator, including those that are logged in
    #[arg(long, group = "setting", conflicts_with = "read_write")]
    read_only: bool,
    /// Allow writes again
    #[arg(long, group = "setting")]
    read_write: bool,
}

impl Set {
    pub fn change(&self) -> ScsiChange {
        ScsiChange {
            read_only: (self.read_only || self.read_write).then_some(self.read_only),
        }
    }
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    let options @ ScsiOptions {
        logical_block_bytes: _,
        read_only,
        record,
    } = &volume.options.scsi;
    let table = &record.reservations;
    let access = if *read_only {
        "read-only"
    } else {
        "read-write"
    };
    let mut lines = vec![format!(
        "{access}, with {}-byte logical blocks",
        options.block_bytes()
    )];
    if record.write_protect {
        lines.push("an initiator has set software write protection; `sdparm --clear=SWP DEVICE` removes it".into());
    }
    if record.sanitizing {
        lines.push("a SANITIZE is running or has failed; `sg_requests DEVICE` tells which".into());
    }
    lines.extend(
        table
            .reservation
            .iter()
            .map(|reservation| format!("persistent reservation: {}", reservation.kind)),
    );
    lines.extend(table.registrations.iter().map(|registration| {
        let nexus = &registration.nexus;
        let role = if table.is_holder(nexus) {
            "holder"
        } else {
            "registrant"
        };
        // The initiator chose its name, which may contain control characters.
        let registrant = match nexus.nvme_host() {
            Some((nqn, id)) => format!(
                "{} with host id {}",
                nqn.escape_debug(),
                uuid::Uuid::from_bytes(id)
            ),
            None => format!(
                "{} at target port {}",
                nexus.initiator_port().escape_debug(),
                nexus.portal_group
            ),
        };
        format!(
            "reservation key {:#x}: {role} {registrant}",
            registration.key
        )
    }));
    lines
}

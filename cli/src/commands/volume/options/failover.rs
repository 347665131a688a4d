//! A volume's second gateway and its floating address, in the volume verbs.

use clap::Args;
use proto_cluster::cluster::*;

fn seconds(text: &str) -> Result<u32, String> {
    let (least, most) = INITIATOR_TIMEOUTS_SECS.into_inner();
    let secs = text.trim_suffix('s').parse().ok();
    secs.filter(|secs| INITIATOR_TIMEOUTS_SECS.contains(secs))
        .ok_or(format!("expected {least} to {most} seconds"))
}

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    #[arg(long, value_name = "SECONDS", value_parser = seconds, help = format!(
        "Drop a silent initiator within this time; the initiator must take longer to give up a path \
         [default: {DEFAULT_INITIATOR_TIMEOUT_SECS}]"
    ))]
    initiator_timeout: Option<u32>,
}

impl Create {
    pub fn options(&self) -> FailoverOptions {
        FailoverOptions {
            initiator_timeout_secs: self.initiator_timeout,
            // The rest belongs to the export.
            partner: None,
            swapped: false,
            replaces: None,
            floating_ip: None,
        }
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {
    /// Drop a silent initiator within this time; the initiator must take longer to give up a path
    #[arg(long, value_name = "SECONDS", value_parser = seconds, group = "setting")]
    initiator_timeout: Option<u32>,
}

impl Set {
    pub fn change(&self) -> FailoverChange {
        FailoverChange {
            initiator_timeout_secs: self.initiator_timeout,
            // `export-volume` changes the rest.
            owner: None,
            partner: None,
            no_partner: false,
            floating_ip: None,
            no_floating_ip: false,
        }
    }
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    let failover @ FailoverOptions {
        partner,
        swapped: _,
        replaces: _,
        initiator_timeout_secs,
        floating_ip,
    } = &volume.options.failover;
    let is_set = partner.is_some() || initiator_timeout_secs.is_some();
    let has_timeout = is_set && volume.protocol() == Protocol::Iscsi;
    let lines = [
        partner
            .as_ref()
            .map(|partner| format!("partner      {partner}")),
        floating_ip.map(|ip| format!("floating IP  {ip}")),
        has_timeout.then(|| {
            format!(
                "initiator timeout {} s",
                failover.initiator_timeout().as_secs()
            )
        }),
    ];
    lines.into_iter().flatten().collect()
}

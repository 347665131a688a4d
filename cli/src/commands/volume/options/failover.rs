//! A volume's second gateway and its floating address, in the volume verbs.

use clap::Args;
use proto::cluster::*;

fn seconds(text: &str) -> Result<u32, String> {
    let (least, most) = INITIATOR_TIMEOUTS_SECS.into_inner();
    let secs = text.strip_suffix('s').unwrap_or(text).parse().ok();
    secs.filter(|secs| INITIATOR_TIMEOUTS_SECS.contains(secs)).ok_or(format!("expected {least} to {most} seconds"))
}

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    /// Drop a silent initiator within this time; the initiator must take longer to give up a path [default: 9]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    initiator_timeout: Option<u32>,
}

impl Create {
    pub fn options(&self) -> FailoverOptions {
        FailoverOptions { initiator_timeout_secs: self.initiator_timeout, ..Default::default() }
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
        FailoverChange { initiator_timeout_secs: self.initiator_timeout, ..Default::default() }
    }
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    let failover = &volume.options.failover;
    let is_set = failover.partner.is_some() || failover.initiator_timeout_secs.is_some();
    let has_timeout = is_set && volume.protocol() == Protocol::Iscsi;
    let lines = [
        failover.partner.as_ref().map(|partner| format!("partner      {partner}")),
        failover.floating_ip.map(|ip| format!("floating IP  {ip}")),
        has_timeout.then(|| format!("initiator timeout {} s", failover.initiator_timeout().as_secs())),
    ];
    lines.into_iter().flatten().collect()
}

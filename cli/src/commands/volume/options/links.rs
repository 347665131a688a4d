//! Which replicas serve reads, and when a node counts as failed, in the volume verbs.

use clap::{Args, ValueEnum};
use proto_cluster::cluster::{
    DEFAULT_NODE_TIMEOUT_MS, LinkChange, LinkOptions, NODE_TIMEOUTS_MS, ReadFrom, VolumeInfo,
};

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Choice {
    /// A replica on the gateway's host, then one in its zone, until they are busy
    Nearby,
    /// All replicas alike
    Any,
}

fn milliseconds(text: &str) -> Result<u32, String> {
    let (least, most) = NODE_TIMEOUTS_MS.into_inner();
    let ms = text.trim_suffix("ms").parse().ok();
    ms.filter(|ms| NODE_TIMEOUTS_MS.contains(ms))
        .ok_or(format!("expected {least} to {most} milliseconds"))
}

fn change(read_from: Option<Choice>, node_timeout_ms: Option<u32>) -> LinkChange {
    let read_from = read_from.map(|choice| match choice {
        Choice::Nearby => ReadFrom::Nearby,
        Choice::Any => ReadFrom::Any,
    });
    LinkChange {
        read_from,
        node_timeout_ms,
    }
}

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    #[arg(long, value_name = "REPLICAS", help = format!("Which replicas serve reads [default: {}]", ReadFrom::default()))]
    read_from: Option<Choice>,
    #[arg(long, value_name = "MILLISECONDS", value_parser = milliseconds, help = format!(
        "Give up a silent node after this time, or later if its round trips are long [default: {DEFAULT_NODE_TIMEOUT_MS}]"
    ))]
    node_timeout: Option<u32>,
}

impl Create {
    pub fn options(&self) -> LinkOptions {
        LinkOptions::default().changed(change(self.read_from, self.node_timeout))
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {
    /// Which replicas serve reads; applies at once
    #[arg(long, value_name = "REPLICAS", group = "setting")]
    read_from: Option<Choice>,
    /// Give up a silent node after this time, or later if its round trips are long; applies at once
    #[arg(long, value_name = "MILLISECONDS", value_parser = milliseconds, group = "setting")]
    node_timeout: Option<u32>,
}

impl Set {
    pub fn change(&self) -> LinkChange {
        change(self.read_from, self.node_timeout)
    }
}

/// The options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    let links @ LinkOptions {
        read_from,
        node_timeout_ms: _,
    } = &volume.options.links;
    vec![
        format!("{:<12} {read_from}", "read from"),
        format!("{:<12} {} ms", "node timeout", links.node_timeout()),
    ]
}

//! `cluster bootstrap`: turns bare hosts into a cluster, through ssh.
//!
//! `facts` and `configs` read a host's report. `plan` decides, with `address` and `pools`. `apply`
//! carries out the steps, with the shell functions of `host.sh` and `disks.sh`, and the files of
//! `program`. `progress` shows the steps, and `cause` words a failure. Every run derives its plan from
//! the hosts, so a run may end at any point.

mod address;
mod apply;
mod cause;
mod configs;
#[cfg(test)]
mod disk_tests;
mod facts;
mod plan;
mod pools;
mod program;
mod progress;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Instant;

use clap::{Args, value_parser};
use cli_base::ssh::parse_word;
use ipnet::IpNet;
use proto_cluster::check::check_name;
use proto_cluster::cluster::{IqnPrefix, MAX_NODES};
use serde_json::{Value, json};

use self::apply::Driver;
use self::plan::{Plan, Software, Step};
use super::upgrade::package::Format;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::pool::PoolSpec;
use crate::render;

/// The most clients in one command. Each host takes three ssh processes.
const MAX_CLIENTS: usize = 64;
const MAX_PATTERN_BYTES: usize = 255;

/// Arguments of `bootstrap`.
#[derive(Debug, Args)]
pub struct BootstrapArgs {
    /// The storage servers, as ssh knows them; to add a host, repeat the command with it
    #[arg(required = true, value_name = "SERVER", value_parser = parse_host)]
    servers: Vec<String>,
    /// A host that uses volumes; it gets a gateway, an admin identity, and the witnesses that the
    /// cluster needs; can be repeated
    #[arg(long = "client", value_name = "HOST", value_parser = parse_host)]
    clients: Vec<String>,
    /// The login on every host; a user other than root needs sudo without a password
    #[arg(long, value_name = "USER", value_parser = parse_word)]
    ssh: String,
    /// A .deb or .rpm file of this version; can be repeated for other systems [default: install
    /// this program]
    #[arg(long = "package", value_name = "FILE")]
    packages: Vec<PathBuf>,
    /// The disks of each new server, as a quoted pattern such as '/dev/sd[b-f]'; only blank disks
    /// are used; can be repeated
    #[arg(long, value_name = "PATTERN", value_parser = parse_pattern)]
    disks: Vec<String>,
    /// Read every byte of a disk before calling it blank, instead of both ends and samples; large
    /// disks need a longer --timeout
    #[arg(long, requires = "disks")]
    full_scan: bool,
    /// Other storage of each new server: lvm:VG, lvm:VG/THINPOOL or an absolute directory; can be
    /// repeated
    #[arg(long = "pool", value_name = "POOL", value_parser = parse_pool)]
    pools: Vec<String>,
    /// Also run a gateway on each server, for hosts that both store and use volumes
    #[arg(long, visible_alias = "hyperconverged")]
    gateway: bool,
    /// Prepare each gateway's host for NFS shares: the NFS server, a portal on the network and the
    /// ports
    #[arg(long)]
    shares: bool,
    /// Prepare each gateway's host for volumes with two gateways: multipathd, a portal on the
    /// network and its ports
    #[arg(long)]
    multipath: bool,
    /// The storage network, such as 10.0.0.0/24, for hosts with several addresses
    #[arg(long, value_name = "CIDR")]
    network: Option<IpNet>,
    /// Open no port in firewalld or ufw
    #[arg(long)]
    keep_firewall: bool,
    /// The name of a new cluster
    #[arg(long, default_value = "md99")]
    name: String,
    /// The prefix of a new cluster's target names [default: iqn.2026-11.io.md99]
    #[arg(long, value_name = "PREFIX")]
    iqn_prefix: Option<IqnPrefix>,
    /// Limit for each step on a host
    #[arg(long, value_name = "SECONDS", default_value_t = 900, value_parser = value_parser!(u64).range(1..=604_800))]
    timeout: u64,
    /// Check the hosts and show the plan, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

fn parse_host(text: &str) -> Result<String, String> {
    if text.starts_with("/dev/") {
        return Err("this is a disk; put the pattern of --disks in quotes".into());
    }
    if text.contains('@') {
        return Err("give the user with --ssh".into());
    }
    parse_word(text)
}

/// The host's shell expands the pattern, so it may hold no other syntax.
fn parse_pattern(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/._-:+*?[]!".contains(c);
    if text.starts_with("/dev/") && text.len() <= MAX_PATTERN_BYTES && text.chars().all(is_allowed)
    {
        return Ok(text.to_owned());
    }
    Err(format!(
        "expected a path below /dev of at most {MAX_PATTERN_BYTES} characters, with only the wildcards *, ? and [...]"
    ))
}

fn parse_pool(text: &str) -> Result<String, String> {
    if text.starts_with("/dev/") {
        return Err("give disks with --disks".into());
    }
    if !text.starts_with('/') && !text.starts_with("lvm:") {
        return Err("expected lvm:VG, lvm:VG/THINPOOL or an absolute directory".into());
    }
    text.parse::<PoolSpec>().map(|_| text.to_owned())
}

impl BootstrapArgs {
    /// The servers come first, because a client's witnesses take the votes that are left.
    fn hosts(&self) -> impl Iterator<Item = &String> {
        self.servers.iter().chain(&self.clients)
    }

    fn needs_network_portals(&self) -> bool {
        self.shares || self.multipath
    }

    fn check(&self) -> Outcome {
        check_name("cluster name", &self.name)
            .map_err(|bad| Failure::usage(format!("--name: {bad}")))?;
        if self.servers.len() > MAX_NODES || self.clients.len() > MAX_CLIENTS {
            return Err(Failure::usage(format!(
                "give at most {MAX_NODES} servers and {MAX_CLIENTS} clients"
            )));
        }
        if self.needs_network_portals() && !self.gateway && self.clients.is_empty() {
            return Err(
                Failure::usage("--shares and --multipath apply to the hosts of gateways")
                    .next("add --client HOST or --gateway"),
            );
        }
        for (at, host) in self.hosts().enumerate() {
            if self.hosts().take(at).any(|other| other == host) {
                return Err(Failure::usage(format!("{host} is named twice"))
                    .next("name each host once; with --gateway, the servers can use volumes too"));
            }
        }
        for path in &self.packages {
            if Format::of_file(path).is_none() || !path.is_file() {
                return Err(Failure::usage(format!(
                    "{} is not an existing .deb or .rpm file",
                    path.display()
                )));
            }
        }
        Ok(())
    }
}

pub(crate) async fn run(args: BootstrapArgs) -> Outcome {
    args.check()?;
    let driver = Driver::new(&args);
    render::aside("checking the hosts");
    let hosts = driver.probe().await?;
    let software = Software {
        version: crate::versions::with_build().to_owned(),
        machine: std::env::consts::ARCH,
        packages: driver.describe(&hosts).await?,
    };
    let plan = Plan::new(&args, &software, &hosts)?;
    driver.check_links(&plan, |to| !to.opens_ports()).await?;
    let mut result = show(&plan);
    if args.dry_run {
        render::result(&result);
        return Ok(());
    }
    let has_steps = plan.hosts.iter().any(|host| !host.steps.is_empty());
    if has_steps && !args.yes && !render::confirmed("Set up these hosts?") {
        return Err(
            Failure::new("the plan was not confirmed, and nothing was changed")
                .of_kind(ErrorKind::NeedsConfirmation)
                .next("confirm on a terminal, or repeat the command with --yes"),
        );
    }
    let began = Instant::now();
    let health = driver.apply(&plan).await.map_err(cause::advise_repeating)?;
    render::line(format!(
        "every host is in the cluster after {} s; its status is {health}",
        began.elapsed().as_secs()
    ));
    if let Some(host) = args
        .clients
        .first()
        .or(args.gateway.then_some(&plan.admin.host))
    {
        render::line(format!("# For a block device, run as root on {host}:"));
        render::line("md99 create-volume tank --size 10G");
        render::line("md99 connect-volume tank");
    }
    result["health"] = health.into();
    render::result(&result);
    Ok(())
}

/// Prints the plan, and returns it for `--json`.
fn show(plan: &Plan<'_>) -> Value {
    let mut hosts = Vec::new();
    for host in &plan.hosts {
        let name = &host.facts.host;
        let address = host.address.net.addr();
        let steps: Vec<String> = host.steps.iter().map(Step::words).collect();
        render::line(format!("{name} ({address}):"));
        if steps.is_empty() {
            render::line("  nothing to do");
        }
        for line in steps.iter().chain(&host.notes) {
            render::line(format!("  {line}"));
        }
        hosts.push(json!({"host": name, "address": address, "steps": steps, "notes": host.notes}));
    }
    for warning in &plan.warnings {
        render::aside(format!("warning: {warning}"));
    }
    json!({"hosts": hosts, "warnings": plan.warnings})
}

//! Decides, without I/O, whether the hosts can form a cluster, and which steps each still needs.

use ipnet::IpNet;
use proto_cluster::cluster::NFS_PORT;
use proto_cluster::wall_clock::MAX_CLOCK_SKEW_MS;

use super::BootstrapArgs;
use super::address::{self, Address};
use super::facts::{Facts, Role};
use super::pools::{self, BlankDisk, GROUP};
use crate::failure::{Failure, Outcome};
use crate::upgrade::package::{Format, Package, fitting, release};
use crate::{member_name, size};

/// The programs that the checks themselves need.
pub(super) const BASE_PROGRAMS: [&str; 7] = ["bash", "cmp", "find", "ip", "lsblk", "ss", "wipefs"];
/// The programs whose packages a host gets if it needs them.
pub(super) const DEPENDENCIES: [&str; 7] = [
    "lvm",
    "iscsiadm",
    "smartctl",
    "nft",
    "nfsdcld",
    "mkfs.ext4",
    "multipathd",
];
/// iSCSI, NVMe/TCP and NVMe discovery.
pub(super) const PORTAL_PORTS: [u16; 3] = [3260, 4420, 8009];

/// This program, and the packages that were given.
pub(super) struct Software {
    /// What `--version` prints after the name.
    pub(super) version: String,
    /// As `uname -m` prints it.
    pub(super) machine: &'static str,
    pub(super) packages: Vec<Package>,
}

pub(super) enum Step<'a> {
    /// md99 runs without the optional packages, so a host needs no mirror for them.
    InstallDependencies {
        format: Format,
        required: Vec<&'static str>,
        optional: Vec<&'static str>,
    },
    InstallPackage(&'a Package),
    InstallProgram,
    /// The package that bootstrap has just installed starts a server on the shares' port.
    DisableNfsServer,
    StartMultipathd,
    OpenPorts {
        firewall: &'static str,
        ports: Vec<u16>,
        from: Option<IpNet>,
    },
    CreateGroup(Vec<BlankDisk<'a>>),
    Init {
        role: Role,
        pools: Vec<String>,
    },
    Join {
        role: Role,
        pools: Vec<String>,
    },
}

/// Every host finishes a phase before any host begins the next.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Phase {
    Prepare,
    Disks,
    Init,
    Join,
}

impl Step<'_> {
    pub(super) fn phase(&self) -> Phase {
        match self {
            Self::InstallDependencies { .. }
            | Self::InstallPackage(_)
            | Self::InstallProgram
            | Self::DisableNfsServer
            | Self::StartMultipathd
            | Self::OpenPorts { .. } => Phase::Prepare,
            Self::CreateGroup(_) => Phase::Disks,
            Self::Init { .. } => Phase::Init,
            Self::Join { .. } => Phase::Join,
        }
    }

    /// A short form of [`Self::words`], for the lines that show the step's time.
    pub(super) fn activity(&self) -> &'static str {
        match self {
            Self::InstallDependencies { .. } => "installing packages",
            Self::InstallPackage(_) | Self::InstallProgram => "installing md99",
            Self::DisableNfsServer => "disabling nfs-server",
            Self::StartMultipathd => "starting multipathd",
            Self::OpenPorts { .. } => "opening ports",
            Self::CreateGroup(_) => "creating the volume group",
            Self::Init { .. } => "creating the cluster",
            Self::Join { .. } => "joining",
        }
    }

    pub(super) fn words(&self) -> String {
        let daemons = |role: &Role, pools: &[String]| match role {
            Role::Server => format!("a node on {}", pools.join(", ")),
            Role::Hyperconverged => format!("a gateway and a node on {}", pools.join(", ")),
            Role::Client => "a gateway".to_owned(),
        };
        match self {
            Self::InstallDependencies {
                required, optional, ..
            } => {
                format!(
                    "install {}",
                    [&required[..], &optional[..]].concat().join(", ")
                )
            }
            Self::InstallPackage(package) => {
                format!("install the package md99 {}", package.version)
            }
            Self::InstallProgram => "install this program and its units".to_owned(),
            Self::DisableNfsServer => "disable the unit nfs-server".to_owned(),
            Self::StartMultipathd => "enable and start multipathd".to_owned(),
            Self::OpenPorts {
                firewall,
                ports,
                from,
            } => {
                let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
                let from = from.map(|net| format!(" for {net}")).unwrap_or_default();
                format!("open TCP {} in {firewall}{from}", ports.join(", "))
            }
            Self::CreateGroup(disks) => {
                let disks: Vec<String> = disks
                    .iter()
                    .map(|disk| format!("{} ({})", disk.path, size::show(disk.bytes)))
                    .collect();
                format!("create volume group {GROUP} on {}", disks.join(", "))
            }
            Self::Init { role, pools } => {
                format!("create a new cluster with {}", daemons(role, pools))
            }
            Self::Join { role, pools } => format!("join with {}", daemons(role, pools)),
        }
    }
}

pub(super) struct HostPlan<'a> {
    pub(super) facts: &'a Facts,
    pub(super) address: Address<'a>,
    pub(super) steps: Vec<Step<'a>>,
    pub(super) notes: Vec<String>,
}

impl HostPlan<'_> {
    pub(super) fn opens_ports(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, Step::OpenPorts { .. }))
    }
}

pub(super) struct Plan<'a> {
    pub(super) hosts: Vec<HostPlan<'a>>,
    /// The host that makes the tokens, after it has created the cluster if there is none.
    pub(super) admin: &'a Facts,
    pub(super) warnings: Vec<&'static str>,
}

impl<'a> Plan<'a> {
    /// `hosts` begins with a server.
    pub(super) fn new(
        args: &BootstrapArgs,
        software: &'a Software,
        hosts: &'a [Facts],
    ) -> Outcome<Self> {
        for (at, facts) in hosts.iter().enumerate() {
            check_host(facts)?;
            hosts[..at]
                .iter()
                .try_for_each(|other| check_pair(other, facts))?;
        }
        pools::check_distinct(hosts)?;
        let founder = founder(hosts);
        let admin = founder.map_or_else(|| admin(hosts), Ok)?;
        let peer = address::choose(admin, hosts, args.network, None)?
            .net
            .addr();
        let mut plans = Vec::new();
        for facts in hosts {
            let address = address::choose(facts, hosts, args.network, Some(peer))?;
            let install = installation(args, software, facts)?;
            let pools::Pools {
                disks,
                specs: pools,
                mut notes,
            } = pools::choose(facts, &args.pools)?;
            let mut steps = Vec::new();
            steps.extend(dependencies(args, facts, &pools)?);
            if !facts.is_complete() {
                steps.extend(install);
                if facts.has_unfinished_package() {
                    // apt may refuse the dependencies until the package is repaired.
                    steps.reverse();
                }
            }
            steps.extend(services(args, facts));
            if !args.keep_firewall {
                steps.extend(openings(args, facts, address));
            }
            // A new portal would cut off the initiators that use the old one.
            if args.needs_network_portals() && facts.has_loopback_portal() {
                notes.push(format!(
                    "its portal stays on loopback; run `md99 set-portal {}` there",
                    address.net.addr()
                ));
            }
            if !facts.is_complete() {
                if !disks.is_empty() {
                    steps.push(Step::CreateGroup(disks));
                }
                let role = facts.role;
                if founder.is_some_and(|founder| founder.host == facts.host) {
                    steps.push(Step::Init { role, pools });
                } else {
                    steps.push(Step::Join { role, pools });
                }
            }
            plans.push(HostPlan {
                facts,
                address,
                steps,
                notes,
            });
        }
        let mut warnings = Vec::new();
        if founder.is_some() && args.servers.len() < 3 {
            warnings.push("three replicas need three servers; to extend an existing cluster, also name its hosts");
        }
        if founder.is_some() && !args.gateway && args.clients.is_empty() {
            warnings.push(
                "no host gets a gateway, which serves the volumes; add --client HOST or --gateway",
            );
        }
        Ok(Self {
            hosts: plans,
            admin,
            warnings,
        })
    }
}

fn check_host(facts: &Facts) -> Outcome {
    let host = &facts.host;
    if facts.says("lacks systemd") {
        return Err(Failure::new(format!("{host} does not run systemd"))
            .next("set it up with `cluster init` or `cluster join`, and --no-service"));
    }
    if let Some(program) = facts.all("lacks").find(|it| BASE_PROGRAMS.contains(it)) {
        return Err(Failure::new(format!("{host} lacks the program {program}"))
            .next("install bash, diffutils, iproute2 and util-linux there"));
    }
    if !facts.is_new() {
        if facts.role.has_node() == facts.has_begun("node") {
            return Ok(());
        }
        return Err(
            Failure::new(format!("{host} is already set up in another role"))
                .next("name a storage node as a server, and any other host with --client"),
        );
    }
    if facts.says("has witness") {
        return Err(
            Failure::new(format!("{host} is already a witness of a cluster"))
                .next("leave it out; bootstrap does not change a host that runs only a witness"),
        );
    }
    let name = facts.name();
    if name == "localhost" || member_name(name).is_err() {
        return Err(Failure::new(format!(
            "{host} is named {name:?}, which cannot be its name in the cluster"
        ))
        .next("run `hostnamectl set-hostname NAME` there"));
    }
    let mut ports = facts.role.ports();
    if facts.role.has_gateway() {
        ports.push(PORTAL_PORTS[0]);
    }
    if let Some(port) = ports
        .iter()
        .find(|port| facts.says(&format!("port {port}")))
    {
        return Err(Failure::new(format!("TCP port {port} of {host} is in use"))
            .next("find the process with `ss -ltnp`; `cluster init` and `cluster join` can use other ports"));
    }
    Ok(())
}

fn check_pair(a: &Facts, b: &Facts) -> Outcome {
    let both = format!("{} and {}", a.host, b.host);
    if a.name() == b.name() {
        return Err(Failure::new(format!("{both} are both named {}", a.name()))
            .next("if they are two machines, run `hostnamectl set-hostname NAME` on the new one"));
    }
    if let (Some(one), Some(other)) = (a.cluster(), b.cluster())
        && one != other
    {
        return Err(Failure::new(format!(
            "{both} belong to different clusters, {one} and {other}"
        ))
        .next("name only new hosts and the hosts of one cluster"));
    }
    let skew_s = a.clock_offset_s.abs_diff(b.clock_offset_s);
    if skew_s > MAX_CLOCK_SKEW_MS / 1000 {
        return Err(
            Failure::new(format!("the clocks of {both} differ by {skew_s} s"))
                .next("synchronise them, for example with `timedatectl set-ntp true`"),
        );
    }
    Ok(())
}

/// The host that runs `init`. A cluster is begun only if no host has a trace of one.
fn founder(hosts: &[Facts]) -> Option<&Facts> {
    if hosts.iter().all(|it| it.is_new() && it.cluster().is_none()) {
        return hosts.first();
    }
    hosts.iter().find(|it| it.has_interrupted_init())
}

fn admin(hosts: &[Facts]) -> Outcome<&Facts> {
    let is_admin = |it: &&Facts| {
        it.says("file admin") && (it.has_finished("node") || it.has_finished("gateway"))
    };
    hosts.iter().find(is_admin).ok_or_else(|| {
        let used = hosts.iter().filter(|it| !it.is_new() || it.cluster().is_some());
        let used: Vec<&str> = used.map(|it| it.host.as_str()).collect();
        Failure::new(format!(
            "/etc/md99 on {} belongs to a cluster, but none of the hosts is a member with an admin identity",
            used.join(", ")
        ))
        .next("also name that cluster's first server, or one of its clients")
    })
}

/// Only `upgrade` may replace the program of a member.
fn installation<'a>(
    args: &BootstrapArgs,
    software: &'a Software,
    facts: &Facts,
) -> Outcome<Option<Step<'a>>> {
    let host = &facts.host;
    let own = &software.version;
    let program = facts.first("program");
    if facts.is_new() && !args.packages.is_empty() {
        let package = fitting(&software.packages, host, &facts.report)?;
        if Some(package.release) != release(own) {
            return Err(Failure::usage(format!(
                "the package has version {}, but this program is {own}",
                package.version
            ))
            .next("run the package's own program, or leave out --package"));
        }
        return Ok(Some(Step::InstallPackage(package)));
    }
    if facts.is_new() && facts.has_unfinished_package() {
        return Err(Failure::new(format!(
            "the package md99 is only partly installed on {host}"
        ))
        .next("give --package, which installs it again"));
    }
    if !facts.is_new() || facts.first("installed").is_some() {
        if program.and_then(release) == release(own) {
            return Ok(None);
        }
        let found = program
            .or(facts.first("installed"))
            .unwrap_or("of an unknown version");
        return Err(Failure::new(format!(
            "{host} has md99 {found}, but this program is {own}"
        ))
        .next("run `cluster upgrade` first if that host is a member; otherwise give --package"));
    }
    if program == Some(own.as_str()) {
        return Ok(None);
    }
    let machine = facts.first("machine").unwrap_or("unknown");
    if machine != software.machine {
        return Err(Failure::new(format!(
            "{host} is {machine}, but this program is for {}",
            software.machine
        ))
        .next("give a --package for each architecture"));
    }
    Ok(Some(Step::InstallProgram))
}

fn dependencies(
    args: &BootstrapArgs,
    facts: &Facts,
    pools: &[String],
) -> Outcome<Option<Step<'static>>> {
    let format = Format::of_host(&facts.report);
    // An interrupted dpkg leaves the programs of packages that are not configured.
    let lacks = |program: &str| {
        facts.says(&format!("lacks {program}")) || facts.is_new() && facts.says("dpkg interrupted")
    };
    let mut required = Vec::new();
    let mut optional = Vec::new();
    let named = |deb, rpm| {
        if format == Some(Format::Rpm) {
            rpm
        } else {
            deb
        }
    };
    let has_gateway = facts.role.has_gateway();
    // A member gets only the packages that a flag asks for.
    let is_joining = !facts.is_complete();
    if is_joining && lacks("lvm") && pools.iter().any(|pool| pool.starts_with("lvm:")) {
        required.push("lvm2");
    }
    if is_joining && lacks("iscsiadm") && has_gateway {
        required.push(named("open-iscsi", "iscsi-initiator-utils"));
    }
    if args.shares && lacks("nfsdcld") && has_gateway {
        required.push(named("nfs-kernel-server", "nfs-utils"));
    }
    if args.shares && lacks("mkfs.ext4") && has_gateway {
        required.push("e2fsprogs");
    }
    if args.multipath && lacks("multipathd") && has_gateway {
        required.push(named("multipath-tools", "device-mapper-multipath"));
    }
    if is_joining && lacks("smartctl") && facts.role.has_node() {
        optional.push("smartmontools");
    }
    if is_joining && lacks("nft") {
        optional.push("nftables");
    }
    match format {
        Some(_) if required.is_empty() && optional.is_empty() => Ok(None),
        Some(format) => Ok(Some(Step::InstallDependencies {
            format,
            required,
            optional,
        })),
        None if required.is_empty() => Ok(None),
        None => Err(
            Failure::new(format!("{} has neither dpkg nor rpm", facts.host))
                .next(format!("install {} there", required.join(" and "))),
        ),
    }
}

/// An NFS server that the host already has may be in use, so it stays.
fn services(args: &BootstrapArgs, facts: &Facts) -> Vec<Step<'static>> {
    let mut steps = Vec::new();
    if args.shares && facts.role.has_gateway() && facts.says("lacks nfsdcld") {
        steps.push(Step::DisableNfsServer);
    }
    if args.multipath && facts.role.has_gateway() {
        steps.push(Step::StartMultipathd);
    }
    steps
}

/// The cluster's ports require TLS. A portal and NFS do not, so they open only to their own subnet.
fn openings(args: &BootstrapArgs, facts: &Facts, address: Address<'_>) -> Vec<Step<'static>> {
    let is_joining = !facts.is_complete();
    let mut local_ports = Vec::new();
    if is_joining && facts.role == Role::Hyperconverged
        || args.needs_network_portals() && facts.role.has_gateway()
    {
        local_ports.extend(PORTAL_PORTS);
    }
    if args.shares && facts.role.has_gateway() {
        local_ports.push(NFS_PORT);
    }
    let mut steps = Vec::new();
    for firewall in ["firewalld", "ufw"] {
        if !facts.says(&format!("firewall {firewall}")) {
            continue;
        }
        if is_joining {
            steps.push(Step::OpenPorts {
                firewall,
                ports: facts.role.ports(),
                from: None,
            });
        }
        if !local_ports.is_empty() {
            steps.push(Step::OpenPorts {
                firewall,
                ports: local_ports.clone(),
                from: Some(address.net.trunc()),
            });
        }
    }
    steps
}

//! Runs the checks and the steps on the hosts.

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::join_all;
use proto_tls::tls::Token;
use serde::Deserialize;

use super::facts::{Facts, Role};
use super::plan::{BASE_PROGRAMS, DEPENDENCIES, HostPlan, PORTAL_PORTS, Phase, Plan, Step};
use super::pools::GROUP;
use super::progress::watch;
use super::{BootstrapArgs, cause, configs, program};
use crate::failure::{Failure, Outcome};
use crate::quote;
use crate::render;
use crate::upgrade::package::{Format, Package, SYSTEM, or_next, value};
use crate::upgrade::shell::{HostKeys, Shell};

const FUNCTIONS: &str = concat!(include_str!("host.sh"), include_str!("disks.sh"));

/// The part of `status --json` that shows the result.
#[derive(Deserialize)]
struct Status {
    health: String,
    members: Vec<Named>,
    gateways: Vec<Named>,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

pub(super) struct Driver<'a> {
    args: &'a BootstrapArgs,
    shell: Shell,
}

impl<'a> Driver<'a> {
    pub(super) fn new(args: &'a BootstrapArgs) -> Self {
        let timeout = Duration::from_secs(args.timeout);
        Self {
            args,
            shell: Shell::new(args.ssh.clone(), timeout, HostKeys::Known),
        }
    }

    /// A step outlives an interrupted run, so every script first waits for the one before it.
    fn script(&self, commands: &str) -> String {
        format!(
            "GROUP={GROUP}\n{FUNCTIONS}\n{}\nexec 9>>/run/md99-bootstrap-step\n\
             flock -w {} 9 || fail 'a step of an earlier bootstrap is still running'\n\
             (\n{commands}\n) 9>&-\nexit 0",
            self.shell.when_free(),
            self.args.timeout / 2
        )
    }

    async fn run(&self, host: &str, commands: &str) -> Outcome<String> {
        cause::check(host, self.shell.run(host, &self.script(commands)).await?)
    }

    pub(super) async fn probe(&self) -> Outcome<Vec<Facts>> {
        let user = &self.args.ssh;
        let sudo = if user == "root" { "" } else { " sudo -n" };
        let advice = format!(
            "`ssh -o BatchMode=yes {user}@HOST{sudo} true` must work for every host, even for this one"
        );
        let probes = self
            .args
            .hosts()
            .map(|host| watch(host, "checking the host", self.probe_host(host)));
        gather(join_all(probes).await).map_err(|failure| or_next(failure, advice))
    }

    async fn probe_host(&self, host: &str) -> Outcome<Facts> {
        let args = self.args;
        let role = if args.clients.iter().any(|client| client == host) {
            Role::Client
        } else if args.gateway {
            Role::Hyperconverged
        } else {
            Role::Server
        };
        if !args.dry_run {
            self.shell.lock(host, "bootstrap", host).await?;
        }
        let mut commands = format!(
            "{SYSTEM}\nprobe {} {}\n",
            BASE_PROGRAMS.join(" "),
            DEPENDENCIES.join(" ")
        );
        if role.has_node() && !args.disks.is_empty() {
            let depth = if args.full_scan { "full" } else { "sample" };
            let patterns = args.disks.join(" ");
            commands += &format!("[ -e /etc/md99/node.toml ] || list_disks {depth} {patterns}\n");
        }
        commands += "date '+clock %s'";
        let report = configs::interpret(host, &self.run(host, &commands).await?)?;
        let clock_s = value(&report, "clock").and_then(|text| text.parse::<i64>().ok());
        let clock_s = clock_s.ok_or_else(|| {
            Failure::new(format!(
                "the login on {host} did not run the checks: {}",
                report.trim()
            ))
        })?;
        Ok(Facts {
            host: host.to_owned(),
            role,
            report,
            clock_offset_s: clock_s.saturating_sub(jiff::Timestamp::now().as_second()),
        })
    }

    /// Describes the packages whose format a new host uses.
    pub(super) async fn describe(&self, hosts: &[Facts]) -> Outcome<Vec<Package>> {
        let mut packages = Vec::new();
        for path in &self.args.packages {
            if let Some(format) = Format::of_file(path)
                && let Some(facts) = hosts
                    .iter()
                    .find(|it| it.is_new() && Format::of_host(&it.report) == Some(format))
            {
                let describing = self.shell.describe(&facts.host, path, format);
                packages.push(watch(&facts.host, "reading the package", describing).await?);
            }
        }
        Ok(packages)
    }

    /// Checks the new links that lead to the selected hosts.
    pub(super) async fn check_links(
        &self,
        plan: &Plan<'_>,
        is_selected: fn(&HostPlan<'_>) -> bool,
    ) -> Outcome {
        let checks = plan.hosts.iter().map(|from| async move {
            let host = &from.facts.host;
            let mut commands = String::new();
            for to in &plan.hosts {
                let is_new = !from.steps.is_empty() || !to.steps.is_empty();
                if is_new && is_selected(to) && to.facts.host != *host {
                    for port in to.facts.role.ports() {
                        commands += &format!("reach {} {port} &\n", to.address.net.addr());
                    }
                }
            }
            if commands.is_empty() {
                return Ok(());
            }
            commands += "wait";
            let said = watch(host, "checking its links", self.run(host, &commands)).await?;
            match value(&said, "blocked") {
                Some(port) => Err(Failure::new(format!("{host} cannot reach {port}")).next(
                    "open TCP ports 7400 to 7410 between the hosts, or choose another --network",
                )),
                None => Ok(()),
            }
        });
        gather(join_all(checks).await).map(drop)
    }

    /// Returns the cluster's health. No disk is written before every host has its software and its
    /// links.
    pub(super) async fn apply(&self, plan: &Plan<'_>) -> Outcome<String> {
        let everywhere = |phase: Phase| {
            join_all(
                plan.hosts
                    .iter()
                    .map(move |host| self.run_phase(plan, host, phase)),
            )
        };
        gather(everywhere(Phase::Prepare).await)?;
        self.check_links(plan, |to| to.opens_ports()).await?;
        gather(everywhere(Phase::Disks).await)?;
        gather(everywhere(Phase::Init).await)?;
        for host in &plan.hosts {
            self.run_phase(plan, host, Phase::Join).await?;
        }
        render::aside("checking the cluster and its network");
        watch(&plan.admin.host, "checking the cluster", self.verify(plan)).await
    }

    async fn run_phase(&self, plan: &Plan<'_>, host: &HostPlan<'_>, phase: Phase) -> Outcome {
        let name = &host.facts.host;
        for step in host.steps.iter().filter(|step| step.phase() == phase) {
            let words = format!("{name}: {}", step.words());
            render::aside(&words);
            let began = Instant::now();
            let said = watch(name, step.activity(), self.run_step(plan, host, step))
                .await
                .map_err(|failure| failure.while_doing(&words))?;
            render::aside(format!(
                "{name}: finished {} in {}",
                step.activity(),
                render::span(began.elapsed())
            ));
            for warning in said.lines().filter_map(|line| value(line, "warning:")) {
                render::aside(format!("warning: {name}: {warning}"));
            }
        }
        Ok(())
    }

    async fn run_step(
        &self,
        plan: &Plan<'_>,
        host: &HostPlan<'_>,
        step: &Step<'_>,
    ) -> Outcome<String> {
        let name = &host.facts.host;
        match step {
            Step::InstallDependencies {
                format,
                required,
                optional,
            } => {
                let system = system(*format);
                let mut commands = format!("refresh_{system}");
                if !required.is_empty() {
                    commands += &format!("\ninstall_{system} {}", required.join(" "));
                }
                if !optional.is_empty() {
                    commands += &format!("\noptional install_{system} {}", optional.join(" "));
                }
                self.run(name, &commands).await
            }
            Step::InstallPackage(package) => {
                let script = self.script(&format!("install_{} \"$file\"", system(package.format)));
                self.shell.run_with_package(name, &script, package).await
            }
            Step::InstallProgram => {
                let script = self.script(&program::commands());
                self.shell
                    .run_with_file(name, &script, Path::new("/proc/self/exe"))
                    .await
            }
            Step::DisableNfsServer => self.run(name, "systemctl disable --now nfs-server").await,
            Step::StartMultipathd => self.run(name, "start_multipathd").await,
            Step::OpenPorts {
                firewall,
                ports,
                from,
            } => {
                let from = from.map_or("any".to_owned(), |net| net.to_string());
                let mut command =
                    format!("open_{firewall} {} {from}", quote(host.address.interface));
                command.extend(ports.iter().map(|port| format!(" {port}")));
                self.run(name, &command).await
            }
            Step::CreateGroup(disks) => {
                let mut commands = String::new();
                for disk in disks {
                    commands += &format!(
                        "claim_disk {} {}\n",
                        quote(disk.path),
                        quote(disk.description)
                    );
                }
                commands += &format!("lvm vgcreate {GROUP}");
                commands.extend(disks.iter().map(|disk| format!(" {}", quote(disk.path))));
                self.run(name, &commands).await
            }
            Step::Init { pools, .. } => {
                let mut command = format!(
                    "set_up init --name={} {}",
                    quote(&self.args.name),
                    options(host, pools)
                );
                if let Some(prefix) = &self.args.iqn_prefix {
                    command += &format!(" --iqn-prefix={}", quote(&prefix.to_string()));
                }
                self.run(name, &command).await
            }
            Step::Join { role, pools } => {
                let token = self.token(&plan.admin.host, *role).await?;
                let mut command = format!("set_up join --token-file - {}", options(host, pools));
                if *role == Role::Client && self.args.needs_network_portals() {
                    let portal = SocketAddr::new(host.address.net.addr(), PORTAL_PORTS[0]);
                    command += &format!(" --portal={}", quote(&portal.to_string()));
                }
                let script = self.script(&command);
                cause::check(name, self.shell.run_with_input(name, &script, token).await?)
            }
        }
    }

    /// Returns a pipe that holds a token for one host, which keeps it off every command line.
    async fn token(&self, admin: &str, role: Role) -> Outcome<Stdio> {
        let rights = match role {
            Role::Server => "--role node",
            Role::Hyperconverged => "--role node --admin",
            Role::Client => "--role client --admin",
        };
        let said = self
            .run(admin, &format!("md99 create-token --ttl 15m {rights}"))
            .await?;
        let token = said.lines().find_map(|line| line.parse::<Token>().ok());
        let token = token.ok_or_else(|| Failure::new(format!("{admin} printed no token")))?;
        let pipe = std::io::pipe().and_then(|(reader, mut writer)| {
            write!(writer, "{token}")?;
            Ok(Stdio::from(reader))
        });
        pipe.map_err(|error| Failure::new(format!("cannot pass the token to ssh: {error}")))
    }

    /// A host's files do not prove that the cluster still has it, or that its daemons run.
    async fn verify(&self, plan: &Plan<'_>) -> Outcome<String> {
        let admin = &plan.admin.host;
        let commands = "check_network\nprintf 'status '\nmd99 status --json | tr -d '\\n'";
        let said = self
            .run(admin, commands)
            .await
            .map_err(|failure| failure.while_doing("checking the cluster"))?;
        let status: Status = serde_json::from_str(value(&said, "status").unwrap_or_default())
            .map_err(|error| Failure::new(format!("cannot read the status on {admin}: {error}")))?;
        for HostPlan { facts, .. } in &plan.hosts {
            let known = if facts.role.has_node() {
                &status.members
            } else {
                &status.gateways
            };
            if known.iter().all(|it| it.name != facts.name()) {
                return Err(Failure::new(format!("{} is set up as {}, which the cluster no longer has", facts.host, facts.name()))
                    .next("leave it out, or run `cluster join` there, which says how to discard its identity"));
            }
        }
        Ok(status.health)
    }
}

/// The suffix of the functions in `host.sh` for this format.
fn system(format: Format) -> &'static str {
    match format {
        Format::Deb => "deb",
        Format::Rpm => "rpm",
    }
}

/// The options that `init` and `join` share. Without `--yes`, neither overwrites a disk.
fn options(host: &HostPlan<'_>, pools: &[String]) -> String {
    let mut options = format!(
        "--node-name={} --address={}",
        quote(host.facts.name()),
        host.address.net.addr()
    );
    options.extend(pools.iter().map(|pool| format!(" --pool={}", quote(pool))));
    if host.facts.role.has_gateway() {
        options += " --gateway";
    }
    options
}

/// Names the failures of all hosts, with the advice for the first.
fn gather<T>(outcomes: Vec<Outcome<T>>) -> Outcome<Vec<T>> {
    let others = outcomes.iter().filter_map(|it| it.as_ref().err()).skip(1);
    let others: Vec<String> = others.map(|it| format!("; {}", it.cause())).collect();
    let values: Outcome<Vec<T>> = outcomes.into_iter().collect();
    values.map_err(|first| others.iter().fold(first, |all, other| all.and(other)))
}

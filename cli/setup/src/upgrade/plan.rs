//! Decides, without I/O, which package each host gets and which steps it still needs.

use cli_base::hosts::{Daemon, Kind, unit_name};
use proto_cluster::cluster::ClusterStatus;
use proto_cluster::level::FeatureLevel;

use super::package::{Format, Package, Release, fitting, value};
use super::safety::is_up;
use crate::failure::{Failure, Outcome};

pub(super) const DASHBOARD: &str = "md99-dashboard.service";
pub(super) const HELM_ADVICE: &str = "upgrade a cluster in Kubernetes with `helm upgrade`";

/// The first release that supports each feature level.
const FIRST_RELEASES: [(FeatureLevel, Release); 7] = [
    (FeatureLevel::BASE, [0, 1, 0]),
    (FeatureLevel::LAYOUT_4, [0, 2, 0]),
    (FeatureLevel::MEMBERSHIP, [0, 3, 0]),
    (FeatureLevel::SNAPSHOTS, [0, 4, 0]),
    (FeatureLevel::TENANT_LIMITS, [0, 5, 0]),
    (FeatureLevel::LAYOUT_7, [0, 6, 0]),
    (FeatureLevel::JOINT_SHUTDOWN, [0, 7, 0]),
];

/// Refuses packages of several releases, and a release that cannot run at the cluster's feature
/// level.
pub(super) fn check_release(packages: &[Package], level: FeatureLevel) -> Outcome {
    if let Some([a, b]) = packages
        .windows(2)
        .find(|pair| pair[0].release != pair[1].release)
    {
        return Err(Failure::usage(format!(
            "the packages have different versions, {} and {}",
            a.version, b.version
        )));
    }
    let Some((_, oldest)) = FIRST_RELEASES.iter().find(|(known, _)| *known == level) else {
        return Err(Failure::new(format!(
            "this program does not know the cluster's feature level {level}"
        ))
        .next("run the program of the new version"));
    };
    match packages.iter().find(|package| package.release < *oldest) {
        Some(old) => Err(Failure::new(format!(
            "md99 {} cannot run at the cluster's feature level {level}",
            old.version
        ))
        .next(format!(
            "use version {}.{} or later; a finished upgrade cannot be rolled back",
            oldest[0], oldest[1]
        ))),
        None => Ok(()),
    }
}

/// A host's own report. Its lines are `system FORMAT ARCHITECTURE`, `installed VERSION`,
/// `swapped VOLUME-ID`, and both `command UNIT EXEC-START` and `UNIT stopped|old|current` for each
/// unit that runs the packaged program. The lines of [`super::preflight`] follow.
#[derive(Default)]
pub(super) struct Probe(pub(super) String);

impl Probe {
    pub(super) fn format(&self) -> Option<Format> {
        Format::of_host(&self.0)
    }

    pub(super) fn is_stopped(&self, daemon: &Daemon) -> bool {
        value(&self.0, &unit_name(daemon)) == Some("stopped")
    }

    /// The ids of the volumes that an earlier run took from this host's gateway.
    pub(super) fn swapped(&self) -> Vec<String> {
        self.0
            .lines()
            .filter_map(|line| line.strip_prefix("swapped "))
            .map(str::to_owned)
            .collect()
    }
}

pub(super) struct Host {
    pub(super) address: String,
    pub(super) daemons: Vec<Daemon>,
    pub(super) probe: Probe,
}

pub(super) enum Step<'a> {
    Install(&'a Package),
    /// Starts a daemon that is stopped already, which needs no precautions.
    Start(&'a Daemon),
    Restart(&'a Daemon),
    /// Returns the swapped volumes to this gateway.
    RestoreRoles(&'a Daemon),
    RestartDashboard,
}

impl Step<'_> {
    /// The daemon that this step starts with the package's program.
    pub(super) fn started(&self) -> Option<&Daemon> {
        match *self {
            Self::Start(daemon) | Self::Restart(daemon) => Some(daemon),
            _ => None,
        }
    }

    pub(super) fn words(&self) -> String {
        match self {
            Self::Install(package) => format!("install {}", package.source),
            Self::Start(daemon) => format!("start {} {}", daemon.kind.word(), daemon.name),
            Self::Restart(daemon) => format!("restart {} {}", daemon.kind.word(), daemon.name),
            Self::RestoreRoles(gateway) => format!("restore the roles of {}", gateway.name),
            Self::RestartDashboard => "restart the dashboard".to_owned(),
        }
    }
}

/// Groups the daemons by host.
pub(super) fn hosts(daemons: &[Daemon]) -> Vec<Host> {
    let mut hosts: Vec<Host> = Vec::new();
    for daemon in daemons {
        let is_beside = |other: &Daemon| {
            other.failure_domain == daemon.failure_domain || other.host == daemon.host
        };
        match hosts
            .iter_mut()
            .find(|host| host.daemons.iter().any(is_beside))
        {
            Some(host) => host.daemons.push(daemon.clone()),
            None => hosts.push(Host {
                address: daemon.host.clone(),
                daemons: vec![daemon.clone()],
                probe: Probe::default(),
            }),
        }
    }
    hosts
}

impl Host {
    pub(super) fn gateway(&self) -> Option<&Daemon> {
        self.daemons
            .iter()
            .find(|daemon| daemon.kind == Kind::Gateway)
    }

    /// Hosts with stopped daemons come first, because the others may depend on them. The leader
    /// comes last, which saves elections.
    pub(super) fn rank(&self, leader: &str) -> u8 {
        if self
            .daemons
            .iter()
            .any(|daemon| self.probe.is_stopped(daemon))
        {
            return 0;
        }
        1 + u8::from(self.daemons.iter().any(|daemon| daemon.name == leader))
    }

    /// Refuses daemons that a restart of their units would not upgrade.
    pub(super) fn check_units(&self, status: &ClusterStatus) -> Outcome {
        for daemon in &self.daemons {
            let unit = unit_name(daemon);
            if let Some(twin) = self
                .daemons
                .iter()
                .find(|other| *other != daemon && unit_name(other) == unit)
            {
                let cause = format!(
                    "{} and {} cannot both be {unit} on {}",
                    daemon.name, twin.name, self.address
                );
                return Err(Failure::new(cause).next(format!(
                    "give --skip {}, and upgrade both by hand",
                    daemon.name
                )));
            }
            if value(&self.probe.0, &unit).is_none()
                || self.probe.is_stopped(daemon) && is_up(status, daemon)
            {
                let cause = format!(
                    "{} does not run from the package as {unit} on {}",
                    daemon.name, self.address
                );
                return Err(Failure::new(cause).next(format!(
                    "if its host is another, give --host {}=HOST; restart a daemon without that unit by hand; {HELM_ADVICE}",
                    daemon.name
                )));
            }
        }
        Ok(())
    }

    /// What is left to do on this host. It is empty if the host is done.
    pub(super) fn steps<'a>(
        &'a self,
        packages: &'a [Package],
        status: &ClusterStatus,
    ) -> Outcome<Vec<Step<'a>>> {
        let package = fitting(packages, &self.address, &self.probe.0)?;
        // A package that was built again has the same version.
        let installs = value(&self.probe.0, "installed") != Some(package.version.as_str())
            || value(&self.probe.0, "files") != Some("same");
        let is_old = |unit: &str| match value(&self.probe.0, unit) {
            Some("old") => true,
            Some("current") => installs,
            _ => false,
        };
        let mut steps = Vec::new();
        if installs {
            steps.push(Step::Install(package));
        }
        steps.extend(
            self.daemons
                .iter()
                .filter(|daemon| self.probe.is_stopped(daemon))
                .map(Step::Start),
        );
        steps.extend(
            self.daemons
                .iter()
                .filter(|daemon| is_old(&unit_name(daemon)))
                .map(Step::Restart),
        );
        if let Some(gateway) = self.gateway() {
            let swaps = is_old(&unit_name(gateway))
                && !super::safety::swaps(status, &gateway.name).is_empty();
            if swaps || !self.probe.swapped().is_empty() {
                steps.push(Step::RestoreRoles(gateway));
            }
        }
        if is_old(DASHBOARD) {
            steps.push(Step::RestartDashboard);
        }
        Ok(steps)
    }
}

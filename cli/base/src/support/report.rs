//! A daemon's part of a support bundle. It never reads the credential directory, the raft log, a
//! replica, the journal, the environment or a command line.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use proto_base::pool::target::Target;
use proto_cluster::level::Software;
use proto_grpc::pb::{SupportReport, SupportRequest};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout_at;
use tonic::Status;

use super::select;

/// Further volume groups are left out.
const MAX_VOLUME_GROUPS: usize = 64;
/// A volume group without a report by then is listed as such.
const LVM_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer LVM reports are cut off.
const MAX_LVM_BYTES: usize = 4 << 20;
const SYSTEM_FILES: [&str; 5] = [
    "/proc/version",
    "/etc/os-release",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
];

/// Held until a report's commands have ended, so that requests do not pile up commands behind a
/// hung disk.
static LVM_TURN: Mutex<()> = Mutex::const_new(());

/// Runs LVM, and describes one volume group.
type DescribeGroup = fn(Target) -> BoxFuture<'static, String>;

/// Lets this process answer requests for its report. `configuration` is the daemon's whole
/// configuration.
pub fn offer_report(name: &str, configuration: Value, describe_group: DescribeGroup) {
    let pools = configuration["pools"].as_array().into_iter().flatten();
    let configured: Vec<String> = pools
        .filter_map(|pool| pool["lvm"].as_str().map(str::to_owned))
        .collect();
    let constant = SupportReport {
        name: name.to_owned(),
        software: Some(Software::current().into()),
        configuration: format!("{:#}\n", select::keep(configuration, select::CONFIGURATION)),
        ..SupportReport::default()
    };
    let started = Instant::now();
    proto_grpc::support::set_source(Box::new(move |request: SupportRequest| {
        let targets = configured
            .iter()
            .chain(&request.volume_groups)
            .filter_map(|text| text.parse::<Target>().ok());
        let groups = targets.map(|target| target.group().to_owned()).collect();
        Box::pin(complete(constant.clone(), groups, describe_group, started))
    }));
}

async fn complete(
    report: SupportReport,
    groups: BTreeSet<String>,
    describe_group: DescribeGroup,
    started: Instant,
) -> Result<SupportReport, Status> {
    // Raft shares this thread.
    let texts = spawn_blocking(move || (system(started), log())).await;
    let (system, log) = texts.map_err(|error| Status::internal(error.to_string()))?;
    Ok(SupportReport {
        system,
        log,
        lvm: lvm(groups, describe_group).await,
        ..report
    })
}

fn log() -> String {
    crate::log::recent_entries()
        .iter()
        .map(|entry| select::scrub(entry) + "\n")
        .collect()
}

fn system(started: Instant) -> String {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let now = jiff::Timestamp::now();
    let uptime_secs = started.elapsed().as_secs();
    let mut text = format!(
        "clock: {now}\ndaemon uptime: {uptime_secs} s\nCPUs: {cpus} ({})\n",
        std::env::consts::ARCH
    );
    for path in SYSTEM_FILES {
        let contents = std::fs::read_to_string(path)
            .unwrap_or_else(|error| format!("cannot read it: {error}\n"));
        text += &format!("\n# {path}\n{contents}");
    }
    text
}

async fn lvm(groups: BTreeSet<String>, describe_group: DescribeGroup) -> String {
    let deadline = tokio::time::Instant::now() + LVM_TIMEOUT;
    let mut text = String::new();
    for group in groups.into_iter().take(MAX_VOLUME_GROUPS) {
        let Ok(target) = group.parse::<Target>() else {
            continue;
        };
        let mut report = None;
        if let Ok(turn) = timeout_at(deadline, LVM_TURN.lock()).await {
            // The task outlives a timeout, so that `describe_group` can still end a hung command.
            let task = tokio::spawn(async move {
                let _turn = turn;
                describe_group(target).await
            });
            report = timeout_at(deadline, task).await.ok().and_then(Result::ok);
        }
        let report = report
            .unwrap_or_else(|| format!("LVM gave no report within {} s", LVM_TIMEOUT.as_secs()));
        text += &format!("# volume group {group}\n{report}\n\n");
    }
    if text.len() > MAX_LVM_BYTES {
        return format!(
            "{}\n[cut off]\n",
            String::from_utf8_lossy(&text.as_bytes()[..MAX_LVM_BYTES])
        );
    }
    text
}

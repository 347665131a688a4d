//! Asks every daemon for its report, and packs the reports with the status and the events.

use std::io;
use std::time::{Duration, SystemTime};

use client_admin::admin::{Admin, ErrorKind, Operation};
use futures::future::join_all;
use proto_base::pool::LVM_KIND;
use proto_cluster::cluster::{ClusterStatus, ClusterView, EventQuery, Role};
use proto_grpc::pb::support_client::SupportClient;
use proto_grpc::pb::{SupportReport, SupportRequest};
use proto_tls::tls::{Dial, Expect, Tls, denial, describe};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::select;
use crate::status;

const DIAL: Dial = Dial::new(Duration::from_secs(3), Duration::from_secs(10));
/// A daemon that takes longer is listed as missing. So is every daemon that has not answered when
/// the total has passed.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(20);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(120);
/// A daemon with a larger report is listed as missing. So is every daemon whose report would exceed
/// the total.
const MAX_REPORT_BYTES: usize = 8 << 20;
const MAX_TOTAL_BYTES: usize = 512 << 20;
/// This many daemons are asked at the same time.
const BATCH: usize = 32;
/// The archive's only top-level directory.
const ROOT: &str = "md99-support";

pub struct Bundle {
    /// A tar archive, compressed with zstd.
    pub archive: Vec<u8>,
    /// True if no quorum confirmed the status.
    pub stale: bool,
    /// The daemons that gave a report.
    pub answered: Vec<String>,
    pub missing: Vec<Missing>,
}

/// A daemon without a report.
#[derive(Serialize)]
pub struct Missing {
    pub name: String,
    pub why: String,
}

struct Daemon {
    /// The directory of its kind. A gateway may have the name of a node.
    kind: &'static str,
    name: String,
    address: String,
    expected: Expect,
    volume_groups: Vec<String>,
}

enum NoReport {
    Denied(String),
    Failed(String),
}

/// Each file's path below [`ROOT`], and its contents.
type Files = Vec<(String, String)>;

/// Makes a bundle. `tls` is the identity with which the daemons are asked.
///
/// It fails if no member gives a status, because only the status has the daemons' addresses. It
/// also fails if the daemons refuse the identity.
pub fn collect<'a>(admin: &'a Admin, tls: &'a Tls) -> Operation<'a, Bundle> {
    Box::pin(async move {
        let status = admin.status_or_stale().await?;
        let daemons = daemons(&status.view);
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let mut bundle = Bundle {
            archive: Vec::new(),
            stale: status.stale,
            answered: Vec::new(),
            missing: Vec::new(),
        };
        let events = events(admin).await;
        let mut files = vec![("events.json".to_owned(), format!("{events:#}\n"))];
        let mut refusal = None;
        for batch in daemons.chunks(BATCH) {
            let replies = join_all(batch.iter().map(|daemon| ask(tls, daemon, deadline))).await;
            for (daemon, reply) in batch.iter().zip(replies) {
                let name = daemon.name.clone();
                match reply.and_then(|report| add_report(&mut files, daemon, report)) {
                    Ok(()) => bundle.answered.push(name),
                    Err(NoReport::Failed(why)) => bundle.missing.push(Missing {
                        name,
                        why: select::scrub(&why),
                    }),
                    Err(NoReport::Denied(why)) => {
                        bundle.missing.push(Missing {
                            name,
                            why: select::scrub(&why),
                        });
                        refusal = Some(why);
                    }
                }
            }
        }
        if let Some(why) = refusal
            && bundle.answered.is_empty()
        {
            let error = ErrorKind::Denied.error(format!("cannot collect a support bundle: {why}"));
            return Err(error.next("collect it on a host that has an admin identity"));
        }
        let packed = tokio::task::spawn_blocking(move || -> io::Result<Bundle> {
            add_status(&mut files, &status, &bundle);
            Ok(Bundle {
                archive: pack(&files)?,
                ..bundle
            })
        });
        let packed = packed
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        packed.map_err(|error| {
            ErrorKind::Failed.error(format!("cannot pack the support bundle: {error}"))
        })
    })
}

fn daemons(view: &ClusterView) -> Vec<Daemon> {
    let members = view.members.iter().map(|member| {
        let pools = view
            .pools
            .iter()
            .filter(|pool| pool.node == member.id && pool.kind == LVM_KIND);
        // A pool's path is VG, VG/THINPOOL or VG:DEVICE.
        let groups = pools.filter_map(|pool| pool.path.split([':', '/']).next());
        Daemon {
            kind: if member.role == Role::Node {
                "nodes"
            } else {
                "witnesses"
            },
            name: member.name.clone(),
            address: member.control_addr.clone(),
            expected: Expect::Member(Some(member.id)),
            volume_groups: groups.map(str::to_owned).collect(),
        }
    });
    let gateways = view.gateways.iter().map(|gateway| Daemon {
        kind: "gateways",
        name: gateway.name.clone(),
        address: gateway.control_addr.clone(),
        expected: Expect::Gateway(Some(gateway.name.clone())),
        volume_groups: Vec::new(),
    });
    members.chain(gateways).collect()
}

async fn events(admin: &Admin) -> Value {
    let mut events = match admin
        .list_events(EventQuery {
            after: 0,
            limit: u64::MAX,
        })
        .await
    {
        Ok(page) => json!({"stale": page.stale, "events": page.events}),
        Err(error) => json!({"error": error.message}),
    };
    select::scrub_json(&mut events);
    events
}

async fn ask(tls: &Tls, daemon: &Daemon, deadline: Instant) -> Result<SupportReport, NoReport> {
    let channel = tls.channel(&daemon.address, daemon.expected.clone(), &DIAL);
    let channel =
        channel.map_err(|error| NoReport::Failed(format!("{}: {error}", daemon.address)))?;
    let mut client = SupportClient::new(channel).max_decoding_message_size(MAX_REPORT_BYTES);
    let call = client.collect(SupportRequest {
        volume_groups: daemon.volume_groups.clone(),
    });
    let reply = timeout_at(deadline.min(Instant::now() + DAEMON_TIMEOUT), call).await;
    let reply = reply.map_err(|_| NoReport::Failed("it did not answer in time".into()))?;
    let report = reply.map_err(|status| explain(&status))?.into_inner();
    if report.name != daemon.name {
        return Err(NoReport::Failed(format!(
            "another daemon answers at {}",
            daemon.address
        )));
    }
    Ok(report)
}

fn explain(status: &Status) -> NoReport {
    if status.code() == Code::Unimplemented {
        return NoReport::Failed("it runs an older release, which has no support reports".into());
    }
    denial(status).map_or_else(|| NoReport::Failed(describe(status)), NoReport::Denied)
}

fn add_report(files: &mut Files, daemon: &Daemon, report: SupportReport) -> Result<(), NoReport> {
    let SupportReport {
        name: _,
        software,
        system,
        configuration,
        log,
        lvm,
    } = report;
    let software = software.unwrap_or_default();
    let version = format!(
        "md99 {}, feature levels up to {}\n",
        software.version, software.level
    );
    let parts = [
        ("version.txt", version),
        ("system.txt", system),
        ("configuration.json", configuration),
        ("log.txt", log),
        ("lvm.txt", lvm),
    ];
    let lengths = files
        .iter()
        .map(|(_, text)| text.len())
        .chain(parts.iter().map(|(_, text)| text.len()));
    if lengths.sum::<usize>() > MAX_TOTAL_BYTES {
        return Err(NoReport::Failed(format!(
            "the bundle has reached its limit of {} MiB",
            MAX_TOTAL_BYTES >> 20
        )));
    }
    let parts = parts.into_iter().filter(|(_, text)| !text.is_empty());
    files.extend(
        parts.map(|(file, text)| (format!("{}/{}/{file}", daemon.kind, daemon.name), text)),
    );
    Ok(())
}

fn add_status(files: &mut Files, status: &ClusterStatus, bundle: &Bundle) {
    let json = select::keep(status::as_json(status), select::STATUS);
    let mut lines = vec![
        format!("cluster {} ({})", status.view.name, status.view.id),
        format!(
            "collected at {} by md99 {}",
            jiff::Timestamp::now(),
            env!("CARGO_PKG_VERSION")
        ),
        format!("health: {}", json["health"].as_str().unwrap_or_default()),
    ];
    let findings = json["why"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    lines.extend(findings.map(|finding| format!("  - {finding}")));
    lines.extend(crate::versions::lines(status));
    lines.push(format!("reports from: {}", bundle.answered.join(", ")));
    lines.extend(
        bundle
            .missing
            .iter()
            .map(|Missing { name, why }| format!("no report from {name}: {why}")),
    );
    files.push((
        "summary.txt".into(),
        proto_base::text::escape_invisible(&lines.join("\n")).into_owned() + "\n",
    ));
    files.push(("status.json".into(), format!("{json:#}\n")));
}

fn pack(files: &[(String, String)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(zstd::Encoder::new(
        Vec::new(),
        zstd::DEFAULT_COMPRESSION_LEVEL,
    )?);
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(
            SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs(),
        );
        archive.append_data(&mut header, format!("{ROOT}/{path}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_release_and_a_refusal_are_distinguished() {
        assert!(
            matches!(explain(&Status::unimplemented("")), NoReport::Failed(why) if why.contains("older release"))
        );
        assert!(
            matches!(explain(&Status::permission_denied("no admin")), NoReport::Denied(why) if why == "no admin")
        );
    }
}

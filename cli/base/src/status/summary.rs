//! The default view of `status`, which fits a screen however large the cluster is.

use client_admin::admin::share_state;
use proto_cluster::cluster::*;

use super::health::{examine_with, last_report};
use super::replicas::standing;
use super::text::{header, member_table, short_gateway_table, standing_words, volume_line};
use super::volumes::is_unhealthy;
use super::{Areas, member_state, place};
use crate::{gateway, size};

/// The view has at most this many lines, so that it fits a terminal of 24 together with the prompt.
pub(super) const MAX_LINES: usize = 23;
const MAX_FINDINGS: usize = 6;
/// A gateway's exports are named up to this number.
const MAX_EXPORT_NAMES: usize = 3;
/// Most lines for the unhealthy replicas of one volume.
const MAX_REPLICA_LINES: usize = 3;

/// The members, the gateways, the shares or the volumes, from the shortest form to the longest.
struct Section {
    totals: String,
    /// Follows the totals, as far as there is room.
    unhealthy: Vec<String>,
    /// The lines at the start of `unhealthy` that are useless alone.
    heading: usize,
    /// Replaces both if it fits.
    whole: Vec<String>,
}

/// The health, the main findings and the totals. The remaining lines go first to what is unhealthy.
pub fn summary(status: &ClusterStatus) -> String {
    summary_with(status, &Areas::default())
}

/// Like [`summary`], with the space of snapshots.
pub fn summary_with(status: &ClusterStatus, areas: &Areas) -> String {
    let mut out = header(status, &examine_with(status, areas), MAX_FINDINGS);
    let mut sections = vec![volumes(status), members(status), gateways(status)];
    sections.extend(shares(status));
    // Each section has a blank line and its totals, and the last line points to `--all`.
    let mut room = MAX_LINES.saturating_sub(out.len() + 2 * sections.len() + 1);
    let mut shown: Vec<_> = sections
        .iter()
        .map(|section| vec![section.totals.clone()])
        .collect();
    for (at, (section, lines)) in sections.iter().zip(&mut shown).enumerate() {
        let others = sections[at + 1..]
            .iter()
            .filter(|other| !other.unhealthy.is_empty())
            .count();
        let count = section.unhealthy.len().min(room.div_ceil(others + 1));
        if count > section.heading {
            lines.extend_from_slice(&section.unhealthy[..count]);
            room -= count;
        }
    }
    for (section, lines) in sections.into_iter().zip(&mut shown) {
        if !section.whole.is_empty() && section.whole.len() <= room + lines.len() {
            room = room + lines.len() - section.whole.len();
            *lines = section.whole;
        }
    }
    shown.rotate_left(1);
    for lines in shown {
        out.push(String::new());
        out.extend(lines);
    }
    out.push("`cluster status --all` shows every member, volume and replica".into());
    out.join("\n")
}

fn lines(table: &str) -> Vec<String> {
    table.lines().map(str::to_owned).collect()
}

/// The rows of `table` with its heading, or nothing if it has no rows.
fn rows(table: &str) -> Vec<String> {
    Some(lines(table))
        .filter(|lines| lines.len() > 1)
        .unwrap_or_default()
}

/// Such as `3 up, 1 down`.
fn tally(status: &ClusterStatus, all: usize, good: &str, bad: (usize, &str)) -> String {
    match bad {
        _ if all == 0 => "none".into(),
        _ if status.stale => format!("{all}, state unknown"),
        (0, _) => format!("{all} {good}"),
        (count, word) => format!("{} {good}, {count} {word}", all - count),
    }
}

fn members(status: &ClusterStatus) -> Section {
    let view = &status.view;
    let is_down = |member: &Member| member_state(status, member.id).0 == "down";
    let of = |role| {
        let members = || {
            view.members
                .iter()
                .filter(move |member| member.role == role)
        };
        tally(
            status,
            members().count(),
            "up",
            (members().filter(|member| is_down(member)).count(), "down"),
        )
    };
    let bytes =
        |of: fn(&Pool) -> u64| size::show(view.pools.iter().map(of).fold(0, u64::saturating_add));
    let free = bytes(|pool| pool.free);
    let capacity = bytes(|pool| pool.capacity);
    Section {
        totals: format!(
            "nodes: {}; witnesses: {}; {free} of {capacity} free",
            of(Role::Node),
            of(Role::Witness)
        ),
        unhealthy: rows(&member_table(status, is_down)),
        heading: 1,
        whole: lines(&member_table(status, |_| true)),
    }
}

fn shares(status: &ClusterStatus) -> Option<Section> {
    let all = super::shares::listed(&status.view);
    if all.is_empty() {
        return None;
    }
    let mut unserved = all.clone();
    unserved.retain(|share| share_state(status, share).served().is_none());
    let counts = tally(status, all.len(), "served", (unserved.len(), "not served"));
    Some(Section {
        totals: format!("shares: {counts}"),
        unhealthy: rows(&super::shares::table(status, &unserved)),
        heading: 1,
        whole: lines(&super::shares::table(status, &all)),
    })
}

fn gateways(status: &ClusterStatus) -> Section {
    let all = &status.view.gateways;
    let is_silent = |gateway: &GatewayInfo| !status.stale && !gateway::is_up(status, &gateway.name);
    let away = all
        .iter()
        .filter(|gateway| is_silent(gateway) && gateway.is_remote())
        .count();
    let is_silent = |gateway: &GatewayInfo| is_silent(gateway) && !gateway.is_remote();
    let silent = all.iter().filter(|gateway| is_silent(gateway)).count();
    let away_words = if away > 0 {
        format!(", {away} away")
    } else {
        String::new()
    };
    Section {
        totals: format!(
            "gateways: {}{away_words}",
            tally(status, all.len() - away, "up", (silent, "silent"))
        ),
        unhealthy: rows(&short_gateway_table(status, is_silent, MAX_EXPORT_NAMES)),
        heading: 1,
        whole: rows(&short_gateway_table(status, |_| true, MAX_EXPORT_NAMES)),
    }
}

fn volumes(status: &ClusterStatus) -> Section {
    let all = &status.view.volumes;
    let (bad, good): (Vec<_>, Vec<_>) = all.iter().partition(|volume| is_unhealthy(status, volume));
    let unhealthy: Vec<String> = bad
        .iter()
        .flat_map(|volume| expanded(status, volume))
        .collect();
    let (kept, live): (Vec<&VolumeInfo>, Vec<_>) =
        all.iter().partition(|volume| volume.lifecycle.hidden);
    let size = size::show(
        live.iter()
            .map(|volume| volume.size)
            .fold(0, u64::saturating_add),
    );
    let live_bad = bad.iter().filter(|volume| !volume.lifecycle.hidden).count();
    let mut totals = format!(
        "volumes: {}; {size} in total",
        tally(status, live.len(), "healthy", (live_bad, "unhealthy"))
    );
    let (trashed, kept): (Vec<&VolumeInfo>, Vec<_>) = kept
        .into_iter()
        .partition(|it| it.lifecycle.trash.is_some());
    if !trashed.is_empty() {
        totals += &format!("; {} in the trash", trashed.len());
    }
    if !kept.is_empty() {
        totals += &format!("; {} deleted and kept for clones", kept.len());
    }
    Section {
        totals: if all.is_empty() {
            "no volumes".into()
        } else {
            totals
        },
        whole: unhealthy
            .iter()
            .cloned()
            .chain(good.iter().map(|volume| volume_line(status, volume)))
            .collect(),
        unhealthy,
        heading: 0,
    }
}

/// A volume's line, and a line for each replica that is not in sync.
fn expanded(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<String> {
    let session = last_report(status, volume);
    let mut replicas = Vec::new();
    for (index, mirror) in volume.mirrors.iter().enumerate() {
        for replica in &mirror.replicas {
            let standing = standing(mirror, replica, session);
            if standing.trouble().is_some() {
                let words = standing_words(status, volume, replica, &standing);
                replicas.push(format!(
                    "  mirror {index}  {}  {words}",
                    place(&status.view, replica)
                ));
            }
        }
    }
    if replicas.len() > MAX_REPLICA_LINES {
        let more = replicas.split_off(MAX_REPLICA_LINES - 1).len();
        replicas.push(format!(
            "  and {more} more replicas: `cluster show-volume {}`",
            volume.name
        ));
    }
    [vec![volume_line(status, volume)], replicas].concat()
}

//! The leader's metrics of a share.

use client_admin::admin::{ShareState, share_state};
use proto_cluster::cluster::{ClusterStatus, VolumeInfo};

use super::page::{Labels, Page};

/// A share that an operator has stopped has no series, so that no alert fires for it.
pub(super) fn add(page: &mut Page, status: &ClusterStatus, volume: &VolumeInfo) {
    let state = share_state(status, volume);
    if volume.share().is_none() || state == ShareState::Stopped {
        return;
    }
    let labels = &Labels::default().and("volume", &volume.name);
    let help = "1 if the share's server has just answered an NFS request.";
    page.gauge("share_served", help, labels, state.served().is_some());
    let Some(served) = state.served() else {
        return;
    };
    let help = "The client addresses that are connected to the share.";
    page.gauge("share_clients", help, labels, u64::from(served.clients));
    let help = "The share's capacity for files.";
    page.gauge("share_size_bytes", help, labels, served.size_bytes);
    let help = "The space that the share's files take.";
    page.gauge("share_used_bytes", help, labels, served.used_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(status: &ClusterStatus) -> String {
        let mut page = Page::new("dev");
        add(&mut page, status, &status.view.volumes[0]);
        page.render()
    }

    #[test]
    fn a_served_share_has_the_series_of_the_alerts_and_a_silent_share_has_no_figures() {
        let mut status = crate::status::shares::tests::served();
        let text = scrape(&status);
        let rules = include_str!("../../../../deploy/monitoring/alerts.yml");
        let words = rules.split([' ', '(', ')']);
        for name in words.filter(|word| word.starts_with("md99_share_")) {
            assert!(text.contains(&format!("{name}{{")), "{name}: {text}");
        }
        status.sessions[0].heard_unix_ms = 0;
        let text = scrape(&status);
        assert!(text.contains("} 0") && !text.contains("bytes"), "{text}");
    }
}

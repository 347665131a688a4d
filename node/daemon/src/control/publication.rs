//! Decides when a member publishes its view, without I/O. A view copies every volume, so a burst of
//! changes shares one.

use node_control::control::lease::BootMs;

/// Two views are a millisecond apart per this many volumes.
const VOLUMES_PER_MS: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Publication {
    is_outdated: bool,
    not_before: BootMs,
}

impl Publication {
    /// The published view has become outdated. An urgent change ends the pause.
    pub fn on_change(&mut self, is_urgent: bool) {
        self.is_outdated = true;
        if is_urgent {
            self.not_before = 0;
        }
    }

    pub fn on_published(&mut self, now: BootMs, volumes: usize) {
        *self = Self {
            is_outdated: false,
            not_before: now + (volumes / VOLUMES_PER_MS) as u64,
        };
    }

    /// When the next view is due. `None` while the published view is current.
    pub fn due_at(&self) -> Option<BootMs> {
        self.is_outdated.then_some(self.not_before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ordinary_changes_of_a_large_cluster_wait() {
        for (volumes, is_urgent, due_at) in
            [(31, false, 1_000), (3_200, false, 1_100), (3_200, true, 0)]
        {
            let mut publication = Publication::default();
            publication.on_published(1_000, volumes);
            assert_eq!(publication.due_at(), None);
            publication.on_change(is_urgent);
            publication.on_change(false);
            assert_eq!(publication.due_at(), Some(due_at));
        }
    }
}

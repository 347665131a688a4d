//! The parts of the metadata. Each keeps its fields private, and owns the limits and invariants
//! that concern it alone.
//!
//! No part knows [`Metadata`](super::Metadata). A method that depends on another part takes it as
//! an argument. The commands in [`state`](super::state) combine the parts.

pub(crate) mod answers;
pub(crate) mod api_tokens;
pub(crate) mod backups;
pub(crate) mod catalogues;
pub(crate) mod events;
pub(crate) mod gateways;
pub(crate) mod healing;
pub(crate) mod members;
pub(crate) mod notifiers;
pub(crate) mod pools;
pub(crate) mod security;
pub(crate) mod settings;
pub(crate) mod volumes;

pub(crate) use answers::Answers;
pub(crate) use api_tokens::ApiTokens;
pub(crate) use backups::BackupState;
pub(crate) use catalogues::Catalogues;
pub(crate) use events::EventLog;
pub(crate) use gateways::Gateways;
pub(crate) use healing::Healing;
pub(crate) use members::Members;
pub(crate) use notifiers::Notifiers;
pub(crate) use pools::Pools;
pub(crate) use security::SecurityState;
pub(crate) use settings::Settings;
pub(crate) use volumes::Volumes;

/// A node's reason for a failed replica is truncated to this many bytes.
pub(crate) const MAX_REASON: usize = 512;

/// Records whether a command changed the state, and so needs a new revision.
#[derive(Default)]
pub(crate) struct Change {
    is_marked: bool,
}

impl Change {
    pub(crate) fn mark(&mut self) {
        self.is_marked = true;
    }

    pub(crate) fn mark_if(&mut self, is_changed: bool) {
        self.is_marked |= is_changed;
    }

    pub(crate) fn is_marked(&self) -> bool {
        self.is_marked
    }

    pub(crate) fn set<T: PartialEq>(&mut self, place: &mut T, value: T) {
        if *place != value {
            *place = value;
            self.mark();
        }
    }
}

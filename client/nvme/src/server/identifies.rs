//! Holds a controller's Identify Namespace commands until the gateway has confirmed its metadata.
//! Linux takes the size from the path that it has scanned last, and stops using every path that had
//! another size.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use client_export::freshness::Freshness;

use crate::command::Submission;

/// What the controller must do next.
pub(super) enum Due {
    Answer(Submission),
    /// The metadata is stale.
    Fail(Submission),
    /// The metadata is current again after a failure, so the host should ask again.
    Notice,
}

pub(super) struct Identifies {
    freshness: Freshness,
    /// The admin queue's entries bound it.
    held: VecDeque<Submission>,
    /// For the first command in `held`.
    confirming: Option<Pin<Box<dyn Future<Output = bool>>>>,
    catching_up: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

impl Identifies {
    pub(super) fn new(freshness: Freshness) -> Self {
        Self {
            freshness,
            held: VecDeque::new(),
            confirming: None,
            catching_up: None,
        }
    }

    /// Whether the command must be held.
    pub(super) fn takes(&self, submission: &Submission) -> bool {
        crate::controller::identifies_namespace(submission) && self.freshness.is_enabled()
    }

    /// Call [`Self::poll`] afterwards.
    pub(super) fn hold(&mut self, submission: Submission) {
        self.held.push_back(submission);
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Option<Due> {
        if self
            .catching_up
            .take_if(|future| future.as_mut().poll(cx).is_ready())
            .is_some()
        {
            return Some(Due::Notice);
        }
        self.held.front()?;
        let freshness = self.freshness.clone();
        let confirming = self
            .confirming
            .get_or_insert_with(|| Box::pin(async move { freshness.confirm().await }));
        let Poll::Ready(is_current) = confirming.as_mut().poll(cx) else {
            return None;
        };
        self.confirming = None;
        let submission = self.held.pop_front()?;
        if is_current {
            return Some(Due::Answer(submission));
        }
        let freshness = self.freshness.clone();
        self.catching_up = Some(Box::pin(async move { freshness.catch_up().await }));
        Some(Due::Fail(submission))
    }
}

//! Shares each pool's [`Budget`] among the node's threads. Only background work takes its lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use proto_cluster::cluster::HealingSettings;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::budget::{Budget, Load, Pace, Rank, TurnId};
use super::now_ms;

/// The budgets of all pools.
#[derive(Clone, Debug)]
pub(super) struct Budgets {
    pools: Arc<Mutex<BTreeMap<String, Arc<SharedBudget>>>>,
    share_percent: Arc<AtomicU64>,
    timers: Handle,
}

impl Budgets {
    /// The timers run on the caller's runtime, where no hung disk can stop them.
    pub(super) fn new() -> Self {
        Self {
            pools: Arc::default(),
            share_percent: Arc::new(HealingSettings::BACKGROUND_SHARE.into()),
            timers: Handle::current(),
        }
    }

    pub(super) fn set_share(&self, percent: u64) {
        self.share_percent.store(percent, Relaxed);
    }

    pub(super) fn of(&self, pool: &str) -> Arc<SharedBudget> {
        let mut pools = self.pools.lock().expect("not poisoned");
        let budget = pools.entry(pool.to_owned()).or_insert_with(|| {
            Arc::new(SharedBudget {
                last_request_ms: AtomicU64::new(0),
                share_percent: self.share_percent.clone(),
                timers: self.timers.clone(),
                state: Mutex::default(),
            })
        });
        budget.clone()
    }
}

#[derive(Debug)]
pub(super) struct SharedBudget {
    last_request_ms: AtomicU64,
    share_percent: Arc<AtomicU64>,
    timers: Handle,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    budget: Budget<oneshot::Sender<Pace>>,
    /// When the earliest timer fires.
    timer_at: Option<u64>,
}

impl SharedBudget {
    /// The threads write the shared cache line only once in a millisecond.
    #[inline]
    pub(super) fn on_foreground(&self, now: u64) {
        if self.last_request_ms.load(Relaxed) < now {
            self.last_request_ms.store(now, Relaxed);
        }
    }

    /// Waits for a turn. Dropping the future withdraws it.
    pub(super) async fn turn(self: &Arc<Self>, rank: Rank) -> Turn {
        let (waiter, granted) = oneshot::channel();
        let mut turn = Turn {
            id: self.change(|state| state.budget.ask(rank, waiter)),
            budget: self.clone(),
            pace: Pace::Yielding,
            granted_at: 0,
            worked_ms: None,
        };
        turn.pace = granted
            .await
            .expect("only the turn itself withdraws its waiter");
        turn.granted_at = now_ms();
        turn
    }

    /// Like [`Self::turn`], but withdraws the request after `limit`.
    pub(super) async fn turn_within(self: &Arc<Self>, rank: Rank, limit: Duration) -> Option<Turn> {
        tokio::time::timeout(limit, self.turn(rank)).await.ok()
    }

    /// Applies a change, grants the turns that are due, and sets a timer for the next one.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().expect("not poisoned");
        let result = change(&mut state);
        let now = now_ms();
        let load = Load {
            last_request_ms: self.last_request_ms.load(Relaxed),
            share_percent: self.share_percent.load(Relaxed),
        };
        while let Some((_, waiter, pace)) = state.budget.grant(now, load) {
            // A waiter that has gone is about to end its turn.
            let _ = waiter.send(pace);
        }
        if let Some(due) = state.budget.due_at(load)
            && state.timer_at.is_none_or(|at| due < at)
        {
            state.timer_at = Some(due);
            self.clone().start_timer(due);
        }
        result
    }

    fn start_timer(self: Arc<Self>, due: u64) {
        self.timers.clone().spawn(async move {
            tokio::time::sleep(Duration::from_millis(due.saturating_sub(now_ms()))).await;
            self.change(|state| state.timer_at.take_if(|at| *at == due));
        });
    }
}

/// A granted turn. If it is only dropped, it counts as unused.
pub(super) struct Turn {
    budget: Arc<SharedBudget>,
    id: TurnId,
    pub(super) pace: Pace,
    granted_at: u64,
    worked_ms: Option<u64>,
}

impl Turn {
    pub(super) fn end_after(mut self, worked_ms: u64) {
        self.worked_ms = Some(worked_ms);
    }

    /// Charges the time since the grant, and `extra_ms`.
    pub(super) fn end(self, extra_ms: u64) {
        let worked_ms = now_ms() - self.granted_at + extra_ms;
        self.end_after(worked_ms);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.budget
            .change(|state| state.budget.end(self.id, self.worked_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_times_out_leaves_the_queue() {
        let budget = Budgets::new().of("pool");
        // A grant in the far future keeps the next turn from becoming due.
        let busy = Load {
            last_request_ms: u64::MAX / 2,
            share_percent: 1,
        };
        budget.on_foreground(busy.last_request_ms);
        budget.change(|state| {
            state.budget.ask(Rank::Upkeep, oneshot::channel().0);
            assert!(state.budget.grant(now_ms() + 3_600_000, busy).is_some());
        });
        let limit = Duration::from_millis(1);
        assert!(budget.turn_within(Rank::Upkeep, limit).await.is_none());
        assert_eq!(budget.change(|state| state.budget.due_at(busy)), None);
    }
}

//! Cheap wake-ups for the tasks that run for every request. Such a task polls all its futures each
//! time, and most of tokio's take a lock even if they have nothing to report.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Like tokio's `Notify`, for one waiting task on the same thread.
#[derive(Debug, Default)]
pub struct LocalNotify {
    is_notified: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl LocalNotify {
    #[inline]
    pub fn notify_one(&self) {
        if !self.is_notified.replace(true)
            && let Some(waiter) = &*self.waiter.borrow()
        {
            waiter.wake_by_ref();
        }
    }

    /// Waits for a notification, and consumes it. Cancellation safe.
    #[inline]
    pub fn notified(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            if self.is_notified.replace(false) {
                return Poll::Ready(());
            }
            let mut waiter = self.waiter.borrow_mut();
            if !waiter.as_ref().is_some_and(|it| it.will_wake(cx.waker())) {
                *waiter = Some(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

/// Wakes a task, and records that one of its futures has asked for that.
struct Trigger {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Trigger {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// Polls `future` only after it has asked to be woken, and not whenever its task runs.
pub async fn when_woken<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut last: Option<Arc<Trigger>> = None;
    poll_fn(|cx| {
        let trigger = match &last {
            Some(trigger) if trigger.task.will_wake(cx.waker()) => {
                if !trigger.is_woken.swap(false, Ordering::Acquire) {
                    return Poll::Pending;
                }
                trigger
            }
            _ => last.insert(Arc::new(Trigger {
                is_woken: false.into(),
                task: cx.waker().clone(),
            })),
        };
        let waker = Waker::from(trigger.clone());
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_future_is_polled_again_only_after_its_notification() {
        let task = Arc::new(Trigger {
            is_woken: false.into(),
            task: Waker::noop().clone(),
        });
        let waker = Waker::from(task.clone());
        let cx = &mut Context::from_waker(&waker);
        let notify = LocalNotify::default();
        let polls = Cell::new(0);
        let mut future = pin!(when_woken(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            pin!(notify.notified()).poll(cx)
        })));
        for _ in 0..3 {
            assert!(future.as_mut().poll(cx).is_pending());
        }
        assert_eq!(polls.get(), 1);

        notify.notify_one();
        assert!(task.is_woken.load(Ordering::Relaxed));
        assert!(future.poll(cx).is_ready());
        assert!(pin!(notify.notified()).poll(cx).is_pending());
    }
}

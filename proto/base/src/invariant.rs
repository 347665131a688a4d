//! Asserts the numbered rules, and confines a panic to the replica or session that caused it.

use std::any::Any;
use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

/// Asserts a numbered rule of `docs/design`, in release builds too:
/// `assert_rule!(R2, condition, "what must hold")`.
///
/// The condition must follow from md99's own state, whatever a peer or a disk supplies. It is not
/// evaluated while a fault is [planted](crate::mutant), so that the simulator's own checkers have
/// to find that fault.
#[macro_export]
macro_rules! assert_rule {
    ($rule:ident, $holds:expr, $claim:literal $(,)?) => {
        assert!(
            $crate::mutant::is_any_planted() || $holds,
            "rule {} is broken: {}",
            stringify!($rule),
            format_args!($claim)
        )
    };
}

/// The message of a panic that [`contain`] has caught.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panic(Box<str>);

impl Panic {
    #[cold]
    fn of(payload: Box<dyn Any + Send>) -> Self {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let literal = payload.downcast_ref::<&str>().copied();
        Self(formatted.or(literal).unwrap_or("no message").into())
    }
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an internal check failed: {}", self.0)
    }
}

impl std::error::Error for Panic {}

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, which may change the state of only one replica or one session.
///
/// # Errors
/// If `work` panics. The caller must then discard that state, and whatever `work` has output.
#[inline]
pub fn contain<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINED.set(was_contained);
    result.map_err(Panic::of)
}

/// Runs each poll of `task` under [`contain`].
///
/// # Errors
/// If `task` panics. The unwinding has then dropped what it held.
pub async fn contain_task<T>(task: impl Future<Output = T>) -> Result<T, Panic> {
    let mut task = pin!(task);
    poll_fn(|cx| match contain(|| task.as_mut().poll(cx)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

/// Whether [`contain`] would catch a panic of this thread now. A daemon aborts on any other panic.
pub fn is_contained() -> bool {
    IS_CONTAINED.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_rule_is_caught_with_its_number_and_its_claim() {
        let check = |slot: usize| contain(|| assert_rule!(R2, slot < 5, "slot {slot} exists"));
        assert_eq!(check(4), Ok(()));
        assert_eq!(
            check(5).unwrap_err().to_string(),
            "an internal check failed: rule R2 is broken: slot 5 exists"
        );
    }

    #[test]
    fn containment_lasts_until_the_outermost_call_returns() {
        assert!(!is_contained());
        let after_inner_panic = contain(|| {
            assert!(contain(|| panic!("inner")).is_err());
            is_contained()
        });
        assert_eq!(after_inner_panic, Ok(true));
        assert!(!is_contained());
    }
}

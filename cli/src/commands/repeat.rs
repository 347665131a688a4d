//! `--if-exists` and `--if-not-exists`, which make a command safe to repeat.

use clap::Args;
use client_admin::admin::{Operation, create_unless_found};
use serde_json::json;

use crate::failure::{ErrorKind, Failure, Outcome};
use crate::render;

#[derive(Clone, Copy, Debug, Args)]
#[group(skip)]
pub(crate) struct IfExists {
    /// Succeed if it does not exist
    #[arg(long)]
    if_exists: bool,
}

impl IfExists {
    pub(crate) fn is_given(self) -> bool {
        self.if_exists
    }

    /// Returns `None` if the object does not exist and the flag allows that. The command then has
    /// its result, and must end.
    ///
    /// `not-found` from the operation must prove the absence of the object, or of what contains it.
    /// That holds for a lookup in the metadata through a quorum.
    pub(crate) fn found<T>(self, result: Result<T, impl Into<Failure>>) -> Outcome<Option<T>> {
        match result.map_err(Into::<Failure>::into) {
            Ok(value) => Ok(Some(value)),
            Err(failure) if self.if_exists && failure.kind() == ErrorKind::NotFound => {
                render::aside(format!("nothing to do: {}", failure.cause()));
                render::result(&json!({"absent": true}));
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }
}

/// Runs `create`, unless `if_not_exists` is set and `find` returns the object. `find` refuses an
/// object with other settings. Returns what was found.
pub(crate) async fn create<'a, T>(
    if_not_exists: bool,
    find: impl Fn() -> Operation<'a, Option<T>>,
    create: impl Future<Output = Outcome>,
) -> Outcome<Option<T>> {
    if if_not_exists {
        create_unless_found(find, create, Failure::kind).await
    } else {
        create.await.map(|()| None)
    }
}

/// Says that `--if-not-exists` has found the object.
pub(crate) fn note_existing(object: &str) {
    render::aside(format!("{object} already exists with these parameters"));
}

/// A setting in a list of differences.
pub(crate) fn or_none<T>(value: Option<T>, show: impl Fn(T) -> String) -> String {
    value.map_or_else(|| "none".to_owned(), show)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_object_is_forgiven_and_only_with_the_flag() {
        let found = |if_exists, kind: ErrorKind| {
            IfExists { if_exists }.found(Err::<(), _>(kind.error("failed")))
        };
        assert_eq!(found(true, ErrorKind::NotFound).unwrap(), None);
        assert!(found(false, ErrorKind::NotFound).is_err());
        for kind in [
            ErrorKind::Unavailable,
            ErrorKind::TimedOut,
            ErrorKind::Denied,
            ErrorKind::InUse,
            ErrorKind::Failed,
        ] {
            assert_eq!(found(true, kind).unwrap_err().kind(), kind);
        }
    }
}

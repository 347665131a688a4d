//! Read-only views of a repository that offer its deleted backups. `s3::versions` has the view of
//! an earlier time.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{Object, Store};
use crate::format::names::Name;
use crate::{Error, Reply};

const WITH_DELETED: &str = "?deleted";
const AS_OF: &str = "?as-of=";
/// Each 0 stands for a digit.
const TIME_FORM: &str = "0000-00-00T00:00:00Z";

/// What a view shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Past {
    /// The repository without its tombstones. An add-only copy then has every backup that it ever
    /// had.
    WithDeleted,
    /// A versioned bucket at the end of this second, such as `2031-01-31T12:00:00Z`.
    AsOf(String),
}

impl Past {
    pub fn as_of(unix_ms: u64) -> Self {
        Self::AsOf(
            proto_cluster::wall_clock::utc(unix_ms)
                .replace(" UTC", "Z")
                .replace(' ', "T"),
        )
    }

    /// The location before a view's suffix, and that view.
    pub(super) fn split(text: &str) -> Option<(&str, Self)> {
        if let Some(location) = text.strip_suffix(WITH_DELETED) {
            return Some((location, Self::WithDeleted));
        }
        let (location, time) = text.rsplit_once(AS_OF)?;
        let form: String = time
            .chars()
            .map(|c| if c.is_ascii_digit() { '0' } else { c })
            .collect();
        (form == TIME_FORM).then(|| (location, Self::AsOf(time.to_owned())))
    }
}

impl fmt::Display for Past {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WithDeleted => f.write_str(WITH_DELETED),
            Self::AsOf(time) => write!(f, "{AS_OF}{time}"),
        }
    }
}

pub(super) fn read_only() -> Reply<'static, ()> {
    Box::pin(async {
        Err(Error::Denied(
            "a view of deleted backups is read-only".into(),
        ))
    })
}

/// Hides the tombstones of the store below it.
pub(crate) struct WithDeleted(pub Arc<dyn Store>);

fn is_tombstone(path: &str) -> bool {
    matches!(Name::parse(path), Some((_, Name::Tombstone(_))))
}

impl Store for WithDeleted {
    fn put<'a>(&'a self, _: &'a str, _: Bytes) -> Reply<'a, ()> {
        read_only()
    }

    fn get<'a>(&'a self, path: &'a str, range: Range<u64>) -> Reply<'a, Bytes> {
        if is_tombstone(path) {
            return Box::pin(async move { Err(Error::Missing(path.to_owned())) });
        }
        self.0.get(path, range)
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>> {
        Box::pin(async move {
            let mut objects = self.0.list(folder).await?;
            objects.retain(|object| !is_tombstone(&object.path));
            Ok(objects)
        })
    }

    fn delete<'a>(&'a self, _: &'a str) -> Reply<'a, ()> {
        read_only()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Location, Past};

    #[test]
    fn view_is_part_of_the_location() {
        let past = "s3://bucket/a"
            .parse::<Location>()
            .unwrap()
            .with_past(Past::as_of(1_800_000_000_999))
            .unwrap();
        assert_eq!(past.to_string(), "s3://bucket/a?as-of=2027-01-15T08:00:00Z");
        assert_eq!(past.to_string().parse::<Location>(), Ok(past));
        assert!("/vault?deleted".parse::<Location>().unwrap().is_directory());
        for bad in [
            "/vault?as-of=2027-01-15T08:00:00Z",
            "/vault?deleted?deleted",
            "?deleted",
        ] {
            assert!(bad.parse::<Location>().is_err(), "{bad}");
        }
    }
}

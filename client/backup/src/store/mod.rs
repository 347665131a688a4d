//! Where objects are kept.
//!
//! - `directory`, `s3`: the two back ends;
//! - `aws`: finds the endpoint, the region and the credentials as AWS's tools do;
//! - `past`: read-only views that offer deleted backups;
//! - `responses`: corrects the answers that `object_store` would misread;
//! - `paced`: the bandwidth limit.

mod aws;
mod directory;
mod paced;
mod past;
mod responses;
mod s3;

use std::fmt;
use std::ops::Range;
use std::path::{Component, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use proto_base::text::printable;

pub use self::aws::Access;
pub(crate) use self::paced::Paced;
pub use self::past::Past;
#[cfg(test)]
pub(crate) use self::past::WithDeleted;
use crate::format::pack::MAX_PACK_BYTES;
use crate::{Error, Reply};

/// A longer location is refused. S3 allows keys of 1,024 bytes, and object names need the rest.
const MAX_LOCATION_BYTES: usize = 800;

/// A store must show every completed write to later reads (B14). It needs no conditional
/// writes, and a request that failed may still take effect at any later time.
pub(crate) trait Store: Send + Sync {
    /// Writes a whole object atomically and durably.
    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> Reply<'a, ()>;
    /// The part of a non-empty range that the object has. Fails with [`Error::Missing`] if there is
    /// no such object.
    fn get<'a>(&'a self, path: &'a str, range: Range<u64>) -> Reply<'a, Bytes>;
    /// The objects at any depth below a folder. Objects that are written or deleted meanwhile may
    /// be omitted.
    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>>;
    /// Succeeds if there is no such object.
    fn delete<'a>(&'a self, path: &'a str) -> Reply<'a, ()>;
    /// Copies a pack, within the store if it can.
    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> Reply<'a, ()> {
        Box::pin(async move { self.put(to, self.get(from, 0..MAX_PACK_BYTES).await?).await })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Object {
    /// Relative to the repository.
    pub path: String,
    pub size: u64,
    /// When it was written, by the store's clock.
    pub unix_s: u64,
}

/// `s3://BUCKET/PREFIX`, or an absolute path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Directory(PathBuf),
    /// The prefix may be empty, and has no slash at either end.
    S3 {
        bucket: String,
        prefix: String,
    },
    /// A read-only view of one of the others. It is written with a suffix, such as `?deleted`.
    Past(Box<Location>, Past),
}

impl Location {
    /// A read-only view of this location.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it is a view already, or if a directory is asked for versions.
    pub fn with_past(self, past: Past) -> Result<Self, Error> {
        match (&self, &past) {
            (Self::Past(..), _) => Err(Error::Invalid(
                "a location has one view of the past at most".into(),
            )),
            (Self::Directory(_), Past::AsOf(_)) => Err(Error::Invalid(format!(
                "{self} is a directory, and only a bucket has earlier versions"
            ))),
            _ => Ok(Self::Past(Box::new(self), past)),
        }
    }

    pub fn is_directory(&self) -> bool {
        match self {
            Self::Directory(_) => true,
            Self::S3 { .. } => false,
            Self::Past(location, _) => location.is_directory(),
        }
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.len() > MAX_LOCATION_BYTES {
            return Err(Error::Invalid(format!(
                "a repository's location has {MAX_LOCATION_BYTES} bytes at most"
            )));
        }
        // A URL may contain a secret, so it is not repeated.
        if text.contains("://") && text.contains('@') {
            return Err(Error::Invalid(
                "a repository's location cannot contain credentials".into(),
            ));
        }
        let invalid = |rule: &str| {
            Err(Error::Invalid(format!(
                "invalid repository location {}: {rule}",
                printable(text)
            )))
        };
        if printable(text) != text {
            return invalid("it contains control characters");
        }
        if let Some((location, past)) = Past::split(text) {
            return location.parse::<Self>()?.with_past(past);
        }
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = PathBuf::from(text);
            if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
                return invalid("use s3://BUCKET/PREFIX, or an absolute path without `..`");
            }
            return Ok(Self::Directory(path.components().collect()));
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = prefix.trim_end_matches('/');
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !(3..=63).contains(&bucket.len())
            || !bucket.chars().all(is_plain)
            || bucket.starts_with('.')
        {
            return invalid(
                "a bucket's name has 3 to 63 letters, digits, dots, hyphens or underscores",
            );
        }
        if !prefix.is_empty()
            && prefix
                .split('/')
                .any(|part| ["", ".", ".."].contains(&part))
        {
            return invalid("no part of the prefix may be empty, `.` or `..`");
        }
        Ok(Self::S3 {
            bucket: bucket.into(),
            prefix: prefix.into(),
        })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
            Self::Past(location, past) => write!(f, "{location}{past}"),
        }
    }
}

/// Reads local settings, and sends no request. Blocks.
pub(crate) fn connect(location: &Location, access: &Access) -> Result<Arc<dyn Store>, Error> {
    let open_bucket = |bucket: &str, prefix: &str| {
        s3::S3::new(
            bucket,
            prefix,
            aws::resolve(access, &|name| std::env::var(name).ok())?,
        )
    };
    Ok(match location {
        Location::Directory(path) => Arc::new(directory::Directory::new(path.clone())),
        Location::S3 { bucket, prefix } => Arc::new(open_bucket(bucket, prefix)?),
        Location::Past(location, Past::WithDeleted) => {
            Arc::new(past::WithDeleted(connect(location, access)?))
        }
        Location::Past(location, Past::AsOf(time)) => {
            let Location::S3 { bucket, prefix } = &**location else {
                return Err(Error::Invalid("only a bucket has earlier versions".into()));
            };
            Arc::new(s3::Versions::new(
                open_bucket(bucket, prefix)?,
                time.clone(),
            )?)
        }
    })
}

pub(crate) fn random() -> u64 {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a random number generator");
    u64::from_le_bytes(bytes)
}

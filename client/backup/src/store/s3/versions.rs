//! A versioned bucket as it was at an earlier time. `object_store` reads a version, but cannot list
//! them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use object_store::client::HttpClient;
use object_store::{GetOptions, ObjectStore};

use super::pages::{MAX_PAGES, escape, unescape};
use super::{S3, element};
use crate::cache::Cache;
use crate::store::past::read_only;
use crate::store::{Object, Store};
use crate::{Error, Reply};

/// The versions of this many objects are remembered, so that further reads of a pack need no
/// listing.
const CACHED_VERSIONS: usize = 256;
/// The length of a time without its fraction and its zone.
const SECONDS_LEN: usize = "2031-01-31T12:00:00".len();

pub(in crate::store) struct Versions {
    s3: S3,
    http: HttpClient,
    /// As in [`Past::AsOf`](crate::Past).
    time: String,
    found: Cache<String, Version>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Version {
    id: String,
    /// Such times have the order of their texts.
    modified: String,
    /// `None` for a delete marker.
    size: Option<u64>,
}

impl Versions {
    pub fn new(s3: S3, time: String) -> Result<Self, Error> {
        let http = s3.http_client()?;
        Ok(Self {
            s3,
            http,
            time,
            found: Cache::new(CACHED_VERSIONS),
        })
    }

    /// The version at that time of each object whose path begins with `start`, by its key.
    async fn versions(&self, start: &str) -> Result<BTreeMap<String, Version>, Error> {
        let query = format!(
            "versions=&prefix={}",
            escape(&format!("{}{start}", self.s3.prefix))
        );
        let mut versions = BTreeMap::new();
        let mut after = String::new();
        for _ in 0..MAX_PAGES {
            let xml = self.s3.page(&self.http, &format!("{query}{after}")).await?;
            add_versions(&xml, &self.time, &mut versions);
            if element(&xml, "IsTruncated") != Some("true") {
                return Ok(versions);
            }
            let Some(key) = element(&xml, "NextKeyMarker") else {
                break;
            };
            after = format!("&key-marker={}", escape(&unescape(key)));
            if let Some(id) = element(&xml, "NextVersionIdMarker").filter(|id| !id.is_empty()) {
                after = format!("{after}&version-id-marker={}", escape(&unescape(id)));
            }
        }
        Err(Error::Invalid(format!(
            "{}: the list of versions does not end",
            self.s3.server
        )))
    }

    async fn version(&self, path: &str) -> Result<Version, Error> {
        let found = self
            .versions(path)
            .await?
            .remove(&format!("{}{path}", self.s3.prefix));
        found
            .filter(|version| version.size.is_some())
            .ok_or_else(|| Error::Missing(path.to_owned()))
    }
}

/// Keeps the newest version of each key up to `time`. Of two with one date, a store lists the newer
/// first.
fn add_versions(xml: &str, time: &str, versions: &mut BTreeMap<String, Version>) {
    let mut starts: Vec<(usize, &str)> = xml.match_indices("<Version>").collect();
    starts.extend(xml.match_indices("<DeleteMarker>"));
    starts.sort_unstable();
    for (start, tag) in starts {
        let field = |name: &str| element(&xml[start..], name).unwrap_or_default();
        let key = unescape(field("Key"));
        let modified = field("LastModified");
        let is_newest = versions
            .get(&key)
            .is_none_or(|known| modified > known.modified.as_str());
        if is_newest && modified.get(..SECONDS_LEN) <= time.get(..SECONDS_LEN) {
            let size = (tag == "<Version>").then(|| field("Size").parse().unwrap_or(0));
            versions.insert(
                key,
                Version {
                    id: unescape(field("VersionId")),
                    modified: modified.to_owned(),
                    size,
                },
            );
        }
    }
}

impl Store for Versions {
    fn put<'a>(&'a self, _: &'a str, _: Bytes) -> Reply<'a, ()> {
        read_only()
    }

    fn get<'a>(&'a self, path: &'a str, range: Range<u64>) -> Reply<'a, Bytes> {
        Box::pin(async move {
            let cell = self.found.cell(path.to_owned());
            let version = cell.get_or_try_init(|| self.version(path)).await?.clone();
            if version.size <= Some(range.start) {
                return Ok(Bytes::new());
            }
            let options = GetOptions::default()
                .with_range(Some(range))
                .with_version(Some(version.id));
            let s3 = &self.s3;
            let key = self.s3.key(path)?;
            let found = s3
                .client
                .get_opts(&key, options)
                .await
                .map_err(|error| s3.classify(path, &error))?;
            found
                .bytes()
                .await
                .map_err(|error| s3.classify(path, &error))
        })
    }

    /// Only a writer needs the objects' dates.
    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>> {
        Box::pin(async move {
            let mut objects = Vec::new();
            for (key, version) in self.versions(&format!("{folder}/")).await? {
                if let Some((path, size)) = key.strip_prefix(&self.s3.prefix).zip(version.size) {
                    objects.push(Object {
                        path: path.to_owned(),
                        size,
                        unix_s: 0,
                    });
                }
            }
            Ok(objects)
        })
    }

    fn delete<'a>(&'a self, _: &'a str) -> Reply<'a, ()> {
        read_only()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(tag: &str, id: u8, second: u8) -> String {
        let key = "<Key>a&amp;b</Key>";
        let time = format!("2031-01-31T12:00:0{second}.000Z");
        format!(
            "<{tag}>{key}<VersionId>{id}</VersionId><LastModified>{time}</LastModified><Size>7</Size></{tag}>"
        )
    }

    #[test]
    fn each_key_has_its_newest_version_up_to_that_second() {
        let xml = [
            entry("Version", 4, 5),
            entry("DeleteMarker", 3, 3),
            entry("Version", 2, 3),
            entry("Version", 1, 1),
        ];
        let at = |second: u8| {
            let mut versions = BTreeMap::new();
            add_versions(
                &xml.concat(),
                &format!("2031-01-31T12:00:0{second}Z"),
                &mut versions,
            );
            versions
                .remove("a&b")
                .map(|version| (version.id, version.size))
        };
        assert_eq!(at(0), None);
        assert_eq!(at(1), Some(("1".to_owned(), Some(7))));
        assert_eq!(at(4), Some(("3".to_owned(), None)));
        assert_eq!(at(5), Some(("4".to_owned(), Some(7))));
    }
}

//! `cluster list-changes`.

use std::fmt::Write;
use std::ops::Range;
use std::path::Path;

use clap::Args;
use client_admin::admin::SnapshotName;
use client_session::api::Client;
use serde_json::{Value, json};

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{output, size};

/// The list is printed in pieces of this many bytes, so that its length does not affect the
/// command's memory.
const PIECE_BYTES: usize = 16 << 10;

#[derive(Debug, Args)]
pub struct ListChanges {
    /// The snapshot to compare with
    #[arg(value_name = "VOLUME@OLD")]
    old: SnapshotName,
    /// A snapshot of the same volume
    #[arg(value_name = "VOLUME@NEW")]
    new: SnapshotName,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub async fn run(config: Option<&Path>, args: ListChanges) -> Outcome {
    let ListChanges { old, new, json } = args;
    if old.volume != new.volume {
        return Err(
            Failure::usage(format!("{old} and {new} belong to different volumes"))
                .next("name two snapshots of one volume"),
        );
    }
    let client = Client::from_config_file(&Cluster::find(config)?.path).await?;
    let snapshot = client.open_snapshot_raw(&new.volume, &new.name).await?;
    let mut changes = snapshot.changes_since(&old.name)?;
    let mut next = changes.next().await?;
    let mut list = List::new(
        Compared {
            old,
            new,
            old_size: changes.old_size(),
            size: snapshot.size(),
        },
        json,
    );
    let mut outcome = Ok(());
    while let Some(range) = next.take()
        && !output::has_failed()
    {
        list.push(range);
        if list.text.len() >= PIECE_BYTES {
            output::write(&std::mem::take(&mut list.text));
        }
        match changes.next().await {
            Ok(range) => next = range,
            Err(error) => outcome = Err(Failure::from(error).and("; the list is incomplete")),
        }
    }
    output::write(&list.finish(outcome.as_ref().err()));
    outcome
}

struct Compared {
    old: SnapshotName,
    new: SnapshotName,
    old_size: u64,
    size: u64,
}

/// The output, as a table or as one JSON document.
struct List {
    compared: Compared,
    is_json: bool,
    /// What has not been printed yet.
    text: String,
    count: u64,
    bytes: u64,
}

impl List {
    fn new(compared: Compared, is_json: bool) -> Self {
        let mut text = String::new();
        if is_json {
            let Compared {
                old,
                new,
                old_size,
                size,
            } = &compared;
            let names = [
                ("volume", json!(new.volume)),
                ("old", json!(old.name)),
                ("new", json!(new.name)),
            ];
            let sizes = [("old_size", json!(old_size)), ("size", json!(size))];
            text = format!(
                "{{\n{},\n{},\n  \"ranges\": [",
                members(&names),
                members(&sizes)
            );
        }
        Self {
            compared,
            is_json,
            text,
            count: 0,
            bytes: 0,
        }
    }

    fn push(&mut self, range: Range<u64>) {
        let offset = range.start;
        let length = range.end - range.start;
        if self.is_json {
            let comma = if self.count == 0 { "" } else { "," };
            let _ = write!(
                self.text,
                "{comma}\n    {{\"offset\": {offset}, \"length\": {length}}}"
            );
        } else {
            let width = self.compared.size.to_string().len().max("OFFSET".len());
            if self.count == 0 {
                let _ = writeln!(self.text, "{:width$}  LENGTH", "OFFSET");
            }
            let _ = writeln!(self.text, "{offset:<width$}  {length}");
        }
        self.count += 1;
        self.bytes += length;
    }

    /// The rest of the output. An incomplete list gets no totals.
    fn finish(self, failure: Option<&Failure>) -> String {
        let Self {
            compared:
                Compared {
                    old,
                    new,
                    old_size,
                    size,
                },
            is_json,
            mut text,
            count,
            bytes,
        } = self;
        if is_json {
            let end = match failure {
                Some(failure) => members(&[("error", failure.json())]),
                None => members(&[
                    ("range_count", json!(count)),
                    ("changed_bytes", json!(bytes)),
                ]),
            };
            return format!("{text}\n  ],\n{end}\n}}\n");
        }
        if failure.is_some() {
            return text;
        }
        let _ = match count {
            0 => writeln!(text, "no block changed from {old} to {new}"),
            1 => writeln!(
                text,
                "{} in 1 range changed from {old} to {new}",
                size::show(bytes)
            ),
            _ => writeln!(
                text,
                "{} in {count} ranges changed from {old} to {new}",
                size::show(bytes)
            ),
        };
        if old_size != size {
            let _ = writeln!(
                text,
                "the size changed from {} to {}",
                size::show(old_size),
                size::show(size)
            );
        }
        text
    }
}

/// Members of the JSON document, one on each line.
fn members(members: &[(&str, Value)]) -> String {
    members
        .iter()
        .map(|(key, value)| format!("  \"{key}\": {value}"))
        .collect::<Vec<_>>()
        .join(",\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(is_json: bool, ranges: &[Range<u64>], failure: Option<&Failure>) -> String {
        let old = "db@a".parse().unwrap();
        let new = "db@b".parse().unwrap();
        let mut list = List::new(
            Compared {
                old,
                new,
                old_size: 1 << 20,
                size: 2 << 20,
            },
            is_json,
        );
        for range in ranges.iter() {
            list.push(range.clone());
        }
        list.finish(failure)
    }

    #[test]
    fn json_is_one_document_with_either_totals_or_an_error() {
        let parsed = |ranges, failure| {
            serde_json::from_str::<Value>(&printed(true, ranges, failure)).unwrap()
        };
        let ranges = [0..4096, 8192..16384];
        let complete = parsed(&ranges, None);
        assert_eq!(
            complete["ranges"],
            json!([{"offset": 0, "length": 4096}, {"offset": 8192, "length": 8192}])
        );
        assert_eq!(
            [&complete["range_count"], &complete["changed_bytes"]],
            [2, 12288]
        );
        assert_eq!(parsed(&[], None)["ranges"], json!([]));
        let failure = Failure::new("deleted");
        let incomplete = parsed(&ranges, Some(&failure));
        assert!(
            incomplete["error"]["message"] == "deleted" && incomplete["changed_bytes"].is_null()
        );
    }

    #[test]
    fn table_ends_with_the_total_and_a_change_of_size() {
        let text = printed(false, &[0..4096, 8192..16384], None);
        assert!(
            text.starts_with("OFFSET   LENGTH\n0        4096\n8192     8192\n"),
            "{text}"
        );
        assert!(
            text.contains("in 2 ranges changed from db@a to db@b\nthe size changed from"),
            "{text}"
        );
    }
}

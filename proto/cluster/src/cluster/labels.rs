//! Labels: the users' own keys and values on volumes and snapshots. They need feature level 4.

use std::collections::BTreeSet;
use std::str::FromStr;

pub use proto_base::Labels;
use serde::{Deserialize, Serialize};

use super::{BadValue, Refused, VolumeInfo, is_default};
use crate::check::BadMessage;

/// Most labels of one object. More are refused.
pub const MAX_LABELS: usize = 32;
pub const MAX_LABEL_KEY_BYTES: usize = 128;
pub const MAX_LABEL_VALUE_BYTES: usize = 255;
/// Most bytes in the keys and values of one object. Every status answer holds the labels of all
/// volumes.
pub const MAX_LABEL_BYTES: usize = 1024;
/// Most bytes in the keys and values of all snapshots. A further snapshot with labels is refused.
pub const MAX_CLUSTER_SNAPSHOT_LABEL_BYTES: usize = 2 << 20;

/// A change of a volume's labels. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LabelsChange {
    /// The labels to add or replace.
    #[serde(skip_serializing_if = "is_default")]
    pub set: Labels,
    /// The keys to remove first. They need not exist.
    #[serde(skip_serializing_if = "is_default")]
    pub remove: BTreeSet<String>,
}

impl LabelsChange {
    pub fn apply(self, labels: &mut Labels) {
        labels.retain(|key, _| !self.remove.contains(key));
        labels.extend(self.set);
    }
}

/// Selects the objects that have a label. It is written `KEY=VALUE`, or `KEY` for any value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelFilter {
    pub key: String,
    pub value: Option<String>,
}

impl LabelFilter {
    /// Whether `labels` pass every filter.
    pub fn all_match(filters: &[Self], labels: &Labels) -> bool {
        filters.iter().all(|Self { key, value }| {
            labels
                .get(key)
                .is_some_and(|found| value.as_ref().is_none_or(|wanted| wanted == found))
        })
    }
}

impl FromStr for LabelFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text
            .split_once('=')
            .map_or((text, None), |(key, value)| (key, Some(value)));
        check_label(key, value.unwrap_or_default())?;
        Ok(Self {
            key: key.to_owned(),
            value: value.map(str::to_owned),
        })
    }
}

impl VolumeInfo {
    #[doc(hidden)]
    pub fn labels(&self) -> &Labels {
        &self.options.labels
    }
}

/// The bytes that count towards the limits.
pub fn label_bytes(labels: &Labels) -> usize {
    labels
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum()
}

/// The labels on one line, as `KEY=VALUE,KEY=VALUE`.
pub fn label_words(labels: &Labels) -> String {
    labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// How `found` differs from `wanted`, as a clause. `None` if they are equal.
pub fn label_difference(found: &Labels, wanted: &Labels) -> Option<String> {
    let words = |labels: &Labels| {
        if labels.is_empty() {
            "none".to_owned()
        } else {
            label_words(labels)
        }
    };
    (found != wanted).then(|| format!("the labels are {}, not {}", words(found), words(wanted)))
}

/// Checks the labels of one object.
///
/// # Errors
/// A label is malformed, or a limit is exceeded.
pub fn check_labels(labels: &Labels) -> Result<(), Refused> {
    if labels.len() > MAX_LABELS {
        return Err(BadValue::LabelCount {
            count: labels.len(),
        }
        .into());
    }
    for (key, value) in labels {
        check_label(key, value).map_err(|why| BadMessage::new("labels", why))?;
    }
    let bytes = label_bytes(labels);
    if bytes > MAX_LABEL_BYTES {
        return Err(BadValue::LabelBytes { bytes }.into());
    }
    Ok(())
}

fn check_label(key: &str, value: &str) -> Result<(), String> {
    if key.len() > MAX_LABEL_KEY_BYTES {
        return Err(format!(
            "a key has {} bytes, at most {MAX_LABEL_KEY_BYTES} are allowed",
            key.len()
        ));
    }
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
    if !key.starts_with(|c: char| c.is_ascii_alphanumeric()) || !key.chars().all(is_allowed) {
        // Raft stores this refusal, and the escapes of `{:?}` depend on the compiler's Unicode
        // version.
        return Err(format!(
            "key \"{}\" must begin with a letter or digit, and may have only those, '.', '_', '-' and '/'",
            key.escape_default()
        ));
    }
    if value.len() > MAX_LABEL_VALUE_BYTES {
        return Err(format!(
            "the value of {key} has {} bytes, at most {MAX_LABEL_VALUE_BYTES} are allowed",
            value.len()
        ));
    }
    if value.contains(char::is_control) {
        return Err(format!("the value of {key} contains a control character"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(count: usize, value: &str) -> Labels {
        (0..count)
            .map(|number| (format!("k{number}"), value.to_owned()))
            .collect()
    }

    #[test]
    fn every_filter_must_match_a_key_or_a_whole_value() {
        let labels = Labels::from([
            ("env".into(), "a=b".into()),
            ("empty".into(), String::new()),
        ]);
        let matches = |texts: &[&str]| {
            LabelFilter::all_match(
                &texts
                    .iter()
                    .map(|text| text.parse().unwrap())
                    .collect::<Vec<_>>(),
                &labels,
            )
        };
        assert!(matches(&[]) && matches(&["env"]) && matches(&["env=a=b", "empty="]));
        assert!(!matches(&["env=a"]) && !matches(&["env="]) && !matches(&["env", "other"]));
    }

    #[test]
    fn malformed_labels_and_exceeded_limits_are_refused() {
        for bad in [
            "",
            "=a",
            "-a=b",
            "a b=c",
            "é=1",
            "a=line\nbreak",
            "a=\u{1b}[2J",
            &"k".repeat(129),
        ] {
            assert!(bad.parse::<LabelFilter>().is_err(), "{bad:?}");
        }
        assert_eq!(check_labels(&numbered(MAX_LABELS, "<b>é")), Ok(()));
        assert_eq!(check_labels(&numbered(3, &"v".repeat(255))), Ok(()));
        for bad in [
            numbered(MAX_LABELS + 1, ""),
            numbered(1, &"v".repeat(256)),
            numbered(4, &"v".repeat(255)),
        ] {
            assert!(check_labels(&bad).is_err());
        }
    }
}

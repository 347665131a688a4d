//! Decides what may enter a support bundle.
//!
//! Structured data passes an allow-list, so a new key stays out until it is listed here. Free text
//! cannot be listed, and md99 writes no secret into it. [`scrub`] removes what a user or another
//! program may have added.

use serde_json::{Map, Value};

/// The keys of `status --json`. Labels, key ids, key slots and CHAP users are left out.
pub(super) const STATUS: &str = "health why findings stale cluster name revision leader leader_since_unix_ms term \
    applied answered_by now_unix_ms feature_level mixed_versions upgrade_next voters host_failures_survived \
    storage_host_failures_survived quorum_host_failures_survived trash_ms network \
    survives_zone_loss tls ca members pools gateways healing snapshots backups repositories standbys \
    volumes.id volumes.name volumes.size volumes.replicas volumes.chunk_size volumes.min_in_sync volumes.write_cache \
    volumes.state volumes.mirrors volumes.export volumes.partner volumes.session volumes.protocol volumes.portals \
    volumes.recover_unix_ms volumes.resync_limit volumes.created_unix_ms volumes.healing volumes.resize \
    volumes.borrowed_by volumes.incomplete volumes.owner_heard volumes.owner_heard_unix_ms volumes.report \
    volumes.options.qos volumes.options.write_path volumes.options.scsi volumes.options.failover \
    volumes.options.class volumes.protected volumes.options.links \
    volumes.options.encryption.generation volumes.access.restricted \
    volumes.access.initiators.initiator volumes.access.initiators.networks volumes.access.initiators.read_only";

/// The keys of `node.toml` and `gateway.toml`. Commands and key files are left out.
pub(super) const CONFIGURATION: &str = "id name role dir control_listen data_listen metrics_listen advertise insecure \
    tls zone threads pools.name pools.path pools.lvm pools.io pools.capacity pools.require_mount cluster.id \
    cluster.name cluster.members members listen portal nvme_port nvme_discovery_port floating_nat_addresses remote \
    state unlock.volume";

const OMITTED: &str = "[omitted]";
/// The prefix of each kind of secret that has one, the fewest characters that follow it, and the
/// punctuation among them.
const SECRETS: [(&str, usize, &str); 3] = [
    ("md99api-", 43, "-_"),
    ("md99-", 88, "-_"),
    ("DHHC-1:", 48, "+/=:"),
];
/// These begin the exit status of a floating address's program. Its error output follows.
const PROGRAM_FAILURES: [&str; 2] = [" failed (exit status: ", " failed (signal: "];

/// Keeps only the keys in `allowed`, and scrubs their texts. `a.b` means key `b` of object `a`, or
/// of each object in list `a`.
pub(super) fn keep(value: Value, allowed: &str) -> Value {
    let mut kept = keep_paths(value, &allowed.split_whitespace().collect::<Vec<_>>());
    scrub_json(&mut kept);
    kept
}

fn keep_paths(value: Value, paths: &[&str]) -> Value {
    match value {
        Value::Array(items) => Value::Array(
            items
                .into_iter()
                .map(|item| keep_paths(item, paths))
                .collect(),
        ),
        Value::Object(fields) => {
            let mut kept = Map::new();
            for (key, field) in fields {
                let below: Vec<&str> = paths
                    .iter()
                    .filter_map(|&path| path.strip_prefix(key.as_str())?.strip_prefix('.'))
                    .collect();
                if paths.contains(&key.as_str()) {
                    kept.insert(key, field);
                } else if !below.is_empty() {
                    kept.insert(key, keep_paths(field, &below));
                }
            }
            Value::Object(kept)
        }
        _ => Value::Null,
    }
}

pub(super) fn scrub_json(value: &mut Value) {
    match value {
        Value::String(text) => *text = scrub(text),
        Value::Array(items) => items.iter_mut().for_each(scrub_json),
        Value::Object(fields) => fields.values_mut().for_each(scrub_json),
        _ => {}
    }
}

/// Removes from one message all of each URL but its origin, every token, and a program's error
/// output.
pub(super) fn scrub(message: &str) -> String {
    let failure = PROGRAM_FAILURES
        .iter()
        .filter_map(|&words| message.find(words))
        .min();
    let output =
        failure.and_then(|start| Some(start + message[start..].find("): ")? + "): ".len()));
    let words = message[..output.unwrap_or(message.len())].split_inclusive(char::is_whitespace);
    let mut scrubbed = String::with_capacity(message.len());
    for spaced in words {
        let word = spaced.trim_end();
        push_word(&mut scrubbed, word);
        scrubbed.push_str(&spaced[word.len()..]);
    }
    if output.is_some() {
        scrubbed.push_str(OMITTED);
    }
    scrubbed
}

fn push_word(scrubbed: &mut String, word: &str) {
    if let Some((scheme, rest)) = word.split_once("://") {
        // A password may contain any character.
        let address = rest.rsplit_once('@').map_or(rest, |(_, address)| address);
        // An `@` may also belong to a path or a query, and what follows it is then no host.
        let is_ambiguous = rest[..rest.len() - address.len()].contains(['/', '?', '#']);
        let host = if is_ambiguous {
            ""
        } else {
            address.split(['/', '?', '#']).next().unwrap_or_default()
        };
        push_word(scrubbed, scheme);
        scrubbed.extend(["://", host]);
        if host.len() < rest.len() {
            scrubbed.extend(["/", OMITTED]);
        }
        return;
    }
    let starts = SECRETS.iter().filter_map(|&(prefix, least, punctuation)| {
        let is_encoded =
            |byte: &u8| byte.is_ascii_alphanumeric() || punctuation.as_bytes().contains(byte);
        let is_secret = |start: &usize| {
            word[start + prefix.len()..]
                .bytes()
                .take_while(is_encoded)
                .count()
                >= least
        };
        word.match_indices(prefix)
            .map(|(start, _)| start)
            .find(is_secret)
    });
    match starts.min() {
        Some(start) => scrubbed.extend([&word[..start], OMITTED]),
        None => scrubbed.push_str(word),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_keys_are_kept() {
        let unlock = json!([{"volume": "db", "key_command": "echo hunter2"}, "hunter2"]);
        let file =
            json!({"name": "gateway-1", "name_of_later_release": "hunter2", "unlock": unlock});
        assert_eq!(
            keep(file, CONFIGURATION),
            json!({"name": "gateway-1", "unlock": [{"volume": "db"}, null]})
        );
    }

    #[test]
    fn urls_tokens_and_the_output_of_programs_are_scrubbed() {
        let tokens = format!(
            "a=md99api-{0} md99-{0}{0}x1 DHHC-1:00:{0}xyz==:",
            "A".repeat(43)
        );
        for (message, scrubbed) in [
            (
                "cannot reach https://user:pw@host:9000/a?b=c today",
                "cannot reach https://host:9000/[omitted] today",
            ),
            (
                "https://user:p/w@host https://host/?to=a@secret",
                "https:///[omitted] https:///[omitted]",
            ),
            (
                "/bin/move failed (exit status: 1): wrong\npassword",
                "/bin/move failed (exit status: 1): [omitted]",
            ),
            (tokens.as_str(), "a=[omitted] [omitted] [omitted]"),
            (
                "restart md99-node;\n  see http://host",
                "restart md99-node;\n  see http://host",
            ),
        ] {
            assert_eq!(scrub(message), scrubbed);
        }
    }
}

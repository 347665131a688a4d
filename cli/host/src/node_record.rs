//! The CHAP credentials in open-iscsi's node records.
//!
//! `iscsiadm` takes a secret only as an argument, which every user could read with `ps`. So this
//! module edits the record's file, which is a list of `key = value` lines that only root can read.

use std::path::{Path, PathBuf};

use proto_cluster::cluster::{Chap, ChapIdentity, ChapSecret};
use zeroize::Zeroizing;

use crate::failure::{Failure, Outcome};
use crate::root::Root;

/// Where distributions keep the `nodes` directory.
const DATABASES: [&str; 2] = ["/var/lib/iscsi", "/etc/iscsi"];
const AUTH: &str = "node.session.auth.";

/// The files of a target's records, each with its database: `nodes/IQN/PORTAL/INTERFACE`, or
/// `nodes/IQN/PORTAL`.
fn files(root: Root, iqn: &str) -> Vec<(&'static str, PathBuf)> {
    let children = |dir: &Path| {
        dir.read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
            .collect::<Vec<_>>()
    };
    let in_database = |database: &'static str| {
        let portals = children(&root.path(database).join("nodes").join(iqn)).into_iter();
        let files = portals.flat_map(move |portal| {
            if portal.is_dir() {
                children(&portal)
            } else {
                vec![portal]
            }
        });
        files.map(move |file| (database, file))
    };
    DATABASES.into_iter().flat_map(in_database).collect()
}

/// The names of the targets in the databases of `root`. Unlike `iscsiadm`, this needs no working
/// open-iscsi.
pub fn targets(root: Root) -> Vec<String> {
    let dirs = DATABASES
        .into_iter()
        .flat_map(|database| root.path(database).join("nodes").read_dir());
    dirs.flatten()
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

fn read(file: &Path) -> Outcome<Zeroizing<String>> {
    proto_base::file::read_text(file)
        .map(Zeroizing::new)
        .map_err(|error| Failure::path(file, "cannot read", error))
}

/// The credentials in each of the target's records that has any.
pub fn credentials(iqn: &str) -> Vec<Chap> {
    credentials_in(Root::Own, iqn)
}

pub(crate) fn credentials_in(root: Root, iqn: &str) -> Vec<Chap> {
    files(root, iqn)
        .iter()
        .filter_map(|(_, file)| parse(&read(file).ok()?))
        .collect()
}

/// Stores credentials in the target's records in `root`, or removes them.
pub(crate) fn set_credentials_in(root: Root, iqn: &str, chap: Option<&Chap>) -> Outcome {
    let files = files(root, iqn);
    if chap.is_some() && files.is_empty() {
        return Err(Failure::new(format!(
            "open-iscsi's record of {iqn} is not in {}",
            DATABASES.join(" or ")
        ))
        .next("set node.session.auth.* in the record yourself, and log in with iscsiadm"));
    }
    for (database, file) in files {
        let old = read(&file)?;
        if parse(&old).as_ref() == chap {
            continue;
        }
        // Beside the record, open-iscsi would take a leftover temporary file for another record.
        let temporary = root
            .path(database)
            .join(format!(".md99-{}", uuid::Uuid::new_v4().simple()));
        proto_base::file::replace_via(
            &temporary,
            &file,
            with_credentials(&old, chap).as_bytes(),
            0o600,
        )
        .map_err(|error| Failure::path(&file, "cannot write", error))?;
    }
    Ok(())
}

fn parse(record: &str) -> Option<Chap> {
    let value = |key: String| {
        record
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{AUTH}{key} = ")))
    };
    let identity = |suffix: &str| {
        let secret = ChapSecret::new(value(format!("password{suffix}"))?).ok()?;
        Some(ChapIdentity {
            user: value(format!("username{suffix}"))?.to_owned(),
            secret,
        })
    };
    Some(Chap {
        initiator: identity("")?,
        target: identity("_in"),
    })
}

pub(crate) fn with_credentials(record: &str, chap: Option<&Chap>) -> Zeroizing<String> {
    let (body, end) = record.split_at(record.rfind("# END RECORD").unwrap_or(record.len()));
    let mut text = Zeroizing::new(String::with_capacity(record.len() + 2048));
    text.extend(
        body.lines()
            .filter(|line| !line.starts_with(AUTH))
            .flat_map(|line| [line, "\n"]),
    );
    let mut set = |key, suffix, value| text.extend([AUTH, key, suffix, " = ", value, "\n"]);
    set(
        "authmethod",
        "",
        if chap.is_some() { "CHAP" } else { "None" },
    );
    if let Some(chap) = chap {
        // open-iscsi offers only MD5 by default. Versions before 2.1 ignore this key.
        set("chap_algs", "", "SHA256,SHA3-256");
        for (suffix, identity) in [("", Some(&chap.initiator)), ("_in", chap.target.as_ref())] {
            let Some(identity) = identity else { continue };
            set("username", suffix, &identity.user);
            set("password", suffix, identity.secret.expose());
        }
    }
    text.push_str(end);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_replaced_and_other_settings_kept() {
        let record = "# BEGIN RECORD 2.1.8\nnode.name = iqn.x:tank\nnode.session.auth.authmethod = None\n# END RECORD\n";
        let identity = |user: &str| ChapIdentity {
            user: user.into(),
            secret: ChapSecret::generate(),
        };
        let mut text = Zeroizing::new(record.to_owned());
        for target in [Some(identity("target")), None] {
            let chap = Chap {
                initiator: identity("host"),
                target,
            };
            text = with_credentials(&text, Some(&chap));
            assert_eq!(parse(&text), Some(chap));
        }
        assert_eq!(*with_credentials(&text, None), record);
    }
}

//! Which pool a directory belongs to. The answer depends on the directory's contents and inode,
//! never on its path. Everything here blocks.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use proto_base::id::{NodeId, ReplicaId};

use crate::lvm::tags::Owner;
use crate::sandbox::private_tmp_of;
use crate::store::lock::DirectoryLock;
use crate::store::offline::{Label, replica_path};
use crate::store::{FileProblem, file};

/// The contents of a directory's marker file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    pub pool: String,
    pub owner: Owner,
}

impl Marker {
    /// `None` unless a node wrote `text`.
    pub fn parse(text: &str) -> Option<Self> {
        let (pool, rest) = text.trim().strip_prefix("pool ")?.split_once(" of node ")?;
        let (node, cluster) = rest.split_once(" of cluster ")?;
        proto_cluster::check::check_name("pool name", pool).ok()?;
        let owner = Owner {
            cluster: cluster.parse().ok()?,
            node: NodeId(node.parse().ok()?),
        };
        Some(Self {
            pool: pool.to_owned(),
            owner,
        })
    }

    /// The bytes of the file.
    pub fn text(&self) -> String {
        format!("{self}\n")
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "pool {} of node {} of cluster {}",
            self.pool, self.owner.node, self.owner.cluster
        )
    }
}

/// The replicas that have a file in `dir`.
pub fn replicas_in(dir: &Path) -> BTreeSet<ReplicaId> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .filter_map(|file| {
            replica_path(&file.path())?
                .file_prefix()?
                .to_str()?
                .parse()
                .ok()
        })
        .collect()
}

/// Checks that `dir` leads somewhere, and that this process's unit will not delete it. It need not
/// exist.
///
/// # Errors
/// [`FileProblem::DanglingLink`], [`FileProblem::InContainer`] or [`FileProblem::PrivateTmp`].
pub fn check_path(dir: &Path) -> Result<(), FileProblem> {
    // A trailing slash would make `read_link` follow the link.
    let plain: std::path::PathBuf = dir.components().collect();
    for missing in plain
        .ancestors()
        .take_while(|path| path.try_exists().is_ok_and(|exists| !exists))
    {
        if let Ok(target) = missing.read_link() {
            return Err(FileProblem::DanglingLink {
                path: missing.to_owned(),
                target,
            });
        }
    }
    if crate::container::is_ephemeral(dir) {
        return Err(FileProblem::InContainer {
            path: dir.to_owned(),
        });
    }
    private_tmp_of(dir).map_or(Ok(()), |tmp| {
        Err(FileProblem::PrivateTmp {
            path: dir.to_owned(),
            tmp,
        })
    })
}

/// Checks that no running node of this host uses `dir`.
///
/// # Errors
/// [`FileProblem::InUse`].
pub fn check_unused(dir: &Path) -> Result<(), FileProblem> {
    DirectoryLock::acquire(dir, "", None).map(drop)
}

/// Whether `found`, the marker in `dir`, is a damaged form of `mark`. It then counts as missing.
///
/// Damage that turns it into the marker of another pool of the same cluster cannot be recognised.
fn is_damaged(dir: &Path, found: &str, mark: &str) -> bool {
    let Some(own) = Marker::parse(mark) else {
        return false;
    };
    let Some(other) = Marker::parse(found) else {
        let mark = mark.trim();
        let differences = found.bytes().zip(mark.bytes()).filter(|(a, b)| a != b);
        return found.len().abs_diff(mark.len()) + differences.count() <= 1
            || found.bytes().all(|byte| byte == 0);
    };
    let is_of_own_cluster = |replica| {
        let label = Label::read(&file::container_path(dir, replica));
        label.is_ok_and(|it| it.superblock.ids.cluster == own.owner.cluster)
    };
    (&other.pool, other.owner.node) == (&own.pool, own.owner.node)
        && replicas_in(dir).into_iter().all(is_of_own_cluster)
}

/// Takes `dir` for the pool with the marker `mark`, or keeps it if `held` is its lock.
///
/// The marker protects a directory with replicas, even from another host and while its node is
/// down. An empty directory gets no marker, because it may be the mount point of a disk that is
/// missing now. Only the lock protects it.
pub(super) fn claim(
    dir: &Path,
    mark: &str,
    held: Option<DirectoryLock>,
) -> Result<Option<DirectoryLock>, FileProblem> {
    check_path(dir)?;
    match file::must_be_marked(dir, mark) {
        Err(FileProblem::OtherPool { found, .. })
            if !replicas_in(dir).is_empty() && !is_damaged(dir, &found, mark) =>
        {
            Err(FileProblem::OtherReplicas {
                path: dir.to_owned(),
                owner: found,
            })
        }
        _ => DirectoryLock::acquire(dir, mark, held),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use proto_base::id::ClusterId;

    use super::*;

    fn marker(node: u64) -> Marker {
        Marker {
            pool: "files".into(),
            owner: Owner {
                cluster: ClusterId::default(),
                node: NodeId(node),
            },
        }
    }

    #[test]
    fn a_marker_of_any_release_is_parsed() {
        let stored = "pool files of node 2 of cluster 00000000-0000-0000-0000-000000000000\n";
        assert_eq!(
            (Marker::parse(stored), marker(2).text()),
            (Some(marker(2)), stored.to_owned())
        );
        for text in [
            "",
            "pool files of node 2 of cluster X",
            &stored.replace("files", "../x"),
        ] {
            assert_eq!(Marker::parse(text), None);
        }
    }

    #[test]
    fn an_empty_directory_has_one_owner_under_any_path() {
        if !crate::store::era::has_directory() {
            return;
        }
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("dir");
        let link = home.path().join("link");
        std::fs::create_dir(&dir).unwrap();
        symlink(&dir, &link).unwrap();
        let first = claim(&dir, &marker(1).text(), None).unwrap();
        let first = claim(&link, &marker(1).text(), first).unwrap();
        let refusal = claim(&link, &marker(2).text(), None)
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains("in use as pool files of node 1"),
            "{refusal}"
        );
        assert_eq!(
            std::fs::read_dir(&dir).unwrap().count(),
            0,
            "a marker would hide a missing mount"
        );
        drop(first);
        assert!(claim(&link, &marker(2).text(), None).unwrap().is_some());
    }

    #[test]
    fn replicas_keep_their_directory_while_their_node_is_down() {
        let dir = tempfile::tempdir().unwrap();
        file::mark(dir.path(), &marker(1).text()).unwrap();
        std::fs::write(file::container_path(dir.path(), ReplicaId::default()), "").unwrap();
        assert!(matches!(
            claim(dir.path(), &marker(2).text(), None),
            Err(FileProblem::OtherReplicas { .. })
        ));
        assert!(claim(dir.path(), &marker(1).text(), None).is_ok());
    }

    #[test]
    fn a_damaged_marker_counts_as_missing_unless_it_names_another_pool() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(file::container_path(dir.path(), ReplicaId::default()), "").unwrap();
        let own = marker(1).text();
        for (found, is_accepted) in [
            (own.replace("node", "nnde"), true),
            (own.replace('\n', "*"), true),
            ("\0".repeat(own.len()), true),
            (own.replace("files", "filer"), false),
            (own.replace("0\n", "1\n"), false),
            ("a note".to_owned(), false),
        ] {
            file::mark(dir.path(), &found).unwrap();
            assert_eq!(
                claim(dir.path(), &own, None).is_ok(),
                is_accepted,
                "{found}"
            );
        }
    }

    #[test]
    fn a_dangling_link_anywhere_in_the_path_is_named() {
        let home = tempfile::tempdir().unwrap();
        let link = home.path().join("link");
        symlink("/unmounted/pool", &link).unwrap();
        for dir in [link.clone(), link.join(""), link.join("below")] {
            let refusal = check_path(&dir).unwrap_err().to_string();
            assert!(
                refusal.contains("link is a symbolic link to /unmounted/pool"),
                "{refusal}"
            );
        }
        check_path(&home.path().join("new/pool")).unwrap();
    }
}

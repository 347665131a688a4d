//! Checks that another location has the same repository.
//!
//! A repository has no id, and several may share a key. Its backups identify it, because their ids
//! are random.

use std::collections::BTreeSet;

use proto_base::id::ClusterId;

use crate::format::names::{BACKUPS, COMPACTED, Name, PACKS};
use crate::{BackupId, Error, Repository};

impl Repository {
    /// The backups that are not deleted, and the packs, in these folders.
    async fn contents(&self, folders: &[&str]) -> Result<BTreeSet<(ClusterId, Name)>, Error> {
        let mut names = BTreeSet::new();
        let mut deleted = BTreeSet::new();
        for folder in folders {
            for object in self.store.list(folder).await? {
                match Name::parse(&object.path) {
                    Some(marker @ (_, Name::Marker(_))) => names.insert(marker),
                    Some((cluster, Name::Tombstone(id))) => {
                        deleted.insert((cluster, Name::Marker(id)))
                    }
                    Some((cluster, Name::Pack(pack) | Name::Compacted(pack, _))) => {
                        names.insert((cluster, Name::Pack(pack)))
                    }
                    _ => continue,
                };
            }
        }
        Ok(&names - &deleted)
    }

    /// Checks that this repository has the backups that `cluster` knows, and those of the
    /// `old` location if that still answers.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an object is missing, or if nothing identifies the repository. Those of
    /// the store.
    pub async fn check_same(
        &self,
        cluster: ClusterId,
        known: &[(ClusterId, BackupId)],
        old: Option<&Self>,
    ) -> Result<(), Error> {
        let location = &self.location;
        let found = self.contents(&[BACKUPS]).await?;
        if old.is_none() && known.is_empty() && found.iter().all(|(owner, _)| *owner != cluster) {
            return Err(Error::Invalid(format!(
                "nothing shows that {location} is the same repository, because the old location does not answer and \
                 this cluster knows none of its backups; remove the repository, and add it again"
            )));
        }
        let mut expected: BTreeSet<_> = known
            .iter()
            .map(|&(owner, id)| (owner, Name::Marker(id)))
            .collect();
        if let Some(old) = old {
            expected.append(&mut old.contents(&[BACKUPS]).await?);
        }
        self.require(&expected - &found).await
    }

    /// Checks that this repository has every pack of the `old` location.
    ///
    /// # Errors
    /// As for [`Self::check_same`].
    pub async fn check_packs_of(&self, old: &Self) -> Result<(), Error> {
        let expected = old.contents(&[PACKS, COMPACTED]).await?;
        let found = self.contents(&[PACKS, COMPACTED]).await?;
        self.require(&expected - &found).await
    }

    async fn require(&self, unlisted: BTreeSet<(ClusterId, Name)>) -> Result<(), Error> {
        let location = &self.location;
        for (owner, name) in unlisted {
            if !self.exists(owner, name).await? {
                return Err(Error::Invalid(format!(
                    "{location} is another repository or an incomplete copy, because it lacks {}; copy all objects \
                     there, or add it under another name",
                    name.path(owner)
                )));
            }
        }
        Ok(())
    }
}

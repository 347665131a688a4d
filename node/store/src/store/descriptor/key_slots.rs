//! Updates the wrapped keys and the volume's name in the descriptor of an open replica.

use std::fs::OpenOptions;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use rustix::fs::OFlags;

use crate::store::container::DESCRIPTORS;
use crate::store::descriptor;
use crate::store::file::{FilePair, FileProblem, Part};
use crate::store::open::{self, StoreSpec};

impl FilePair {
    /// Stores the keys and the name of `spec` durably, unless both copies of the descriptor have
    /// them. Newer keys stay. Blocks.
    ///
    /// # Errors
    /// [`FileProblem`].
    pub fn store_keys(&self, spec: &StoreSpec) -> Result<(), FileProblem> {
        let Some(container) = self.container() else {
            return open::store_side_file(self.dir(), spec);
        };
        let shared = self.part(Part::Data);
        let wanted = spec.volume.encryption.generation;
        let stored = |offset| descriptor::read(shared, offset).ok().flatten();
        if DESCRIPTORS.map(stored).iter().all(|it| {
            it.as_ref().is_some_and(|it| {
                it.volume.encryption.generation >= wanted && it.volume.name == spec.volume.name
            })
        }) {
            return Ok(());
        }
        // The kernel reports a writeback error once to each open file. A sync of the core's file
        // would take that report.
        let flags = if self.is_direct() {
            OFlags::DIRECT
        } else {
            OFlags::empty()
        };
        let path = format!("/proc/self/fd/{}", shared.as_raw_fd());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(flags.bits() as i32)
            .open(path);
        file.and_then(|file| {
            descriptor::store(&file, DESCRIPTORS, container.format, spec.ids, &spec.volume)
        })
        .map_err(|source| FileProblem::Io {
            path: container.path.clone(),
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::EncryptionOptions;

    use super::*;
    use crate::replica::{Format, ReplicaIds};
    use crate::store::VolumeDescriptor;

    #[test]
    fn stored_keys_are_replaced_only_by_newer_ones() {
        let keys: EncryptionOptions =
            serde_json::from_str(include_str!("../../../../../tests/fixtures/key-slots.json"))
                .unwrap();
        let keys = |generation| EncryptionOptions {
            generation,
            ..keys.clone()
        };
        let file = tempfile::tempfile().unwrap();
        let ids = ReplicaIds {
            cluster: Default::default(),
            volume: Default::default(),
            mirror: Default::default(),
            replica: Default::default(),
        };
        for (encryption, expected) in [
            (keys(2), 2),
            (keys(1), 2),
            (EncryptionOptions::default(), 2),
            (keys(3), 3),
        ] {
            let volume = VolumeDescriptor {
                encryption,
                logical_block_bytes: 4096,
                ..Default::default()
            };
            descriptor::store(&file, DESCRIPTORS, Format::V3, ids, &volume).unwrap();
            for offset in DESCRIPTORS {
                let stored = descriptor::read(&file, offset).unwrap().unwrap().volume;
                assert_eq!(
                    stored,
                    VolumeDescriptor {
                        encryption: keys(expected),
                        ..volume.clone()
                    }
                );
            }
        }
    }
}

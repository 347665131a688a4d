//! Requests to create something that may be repeated, for example after a timeout.
//!
//! An object that exists with the request's parameters is a success, and with other parameters a
//! conflict ([`ErrorKind::AlreadyExists`]). The comparison uses the object's present settings.

use std::fmt::Display;

use futures::future::BoxFuture;
use proto_base::catalogue::Snapshot;
use proto_cluster::cluster::*;

use super::{
    Admin, Change, CloneVolume, CreateSnapshot, CreateVolume, Error, ErrorKind, GatewayRequest,
    Operation, PartnerRequest, Result,
};

const ADMITS_ANY: &str = "it admits any initiator";

/// An object that exists as it was requested.
#[derive(Clone, Debug)]
pub struct Ensured<T> {
    pub value: T,
    /// False if it existed before the request.
    pub created: bool,
}

/// Runs `create`, unless `find` returns the object. Returns what was found, or `None` if `create`
/// has succeeded.
///
/// # Errors
/// Those of `find` and `create`. `kind` classifies the latter.
pub async fn create_unless_found<'a, T, E: From<Error>>(
    find: impl Fn() -> Operation<'a, Option<T>>,
    create: impl Future<Output = std::result::Result<(), E>>,
    kind: fn(&E) -> ErrorKind,
) -> std::result::Result<Option<T>, E> {
    if let Some(found) = find().await? {
        return Ok(Some(found));
    }
    match create.await {
        Ok(()) => Ok(None),
        // A concurrent request for the same object may have taken the name, or the last of the
        // space.
        Err(error) if matches!(kind(&error), ErrorKind::AlreadyExists | ErrorKind::NoSpace) => {
            find().await?.map(Some).ok_or(error)
        }
        Err(error) => Err(error),
    }
}

impl Admin {
    /// Plans and creates an unencrypted volume, unless it exists. See [`Self::create_volume`].
    pub fn ensure_volume<'a>(
        &'a self,
        request: CreateVolume,
        interrupt: BoxFuture<'a, &'a str>,
    ) -> Operation<'a, Ensured<VolumeInfo>> {
        Box::pin(async move {
            if request.encrypted {
                return Err(ErrorKind::Usage
                    .error("an encrypted volume needs a key, which this request lacks"));
            }
            let create = async {
                self.create_volume(self.plan_volume(request.clone()).await?, interrupt)
                    .await
            };
            let found = create_unless_found(
                || self.existing_volume(&request),
                create,
                |error| error.kind,
            )
            .await?;
            Ok(Ensured {
                value: self.volume(&request.spec.name).await?,
                created: found.is_none(),
            })
        })
    }

    /// Plans and creates a clone, unless it exists. See [`Self::clone_volume`].
    pub fn ensure_clone<'a>(
        &'a self,
        request: CloneVolume,
        interrupt: BoxFuture<'a, &'a str>,
    ) -> Operation<'a, Ensured<VolumeInfo>> {
        Box::pin(async move {
            let create = async {
                self.clone_volume(self.plan_clone(request.clone()).await?, interrupt)
                    .await
            };
            let found =
                create_unless_found(|| self.existing_clone(&request), create, |error| error.kind)
                    .await?;
            Ok(Ensured {
                value: self.volume(&request.spec.name).await?,
                created: found.is_none(),
            })
        })
    }

    /// Plans and takes a snapshot, unless it exists. See [`Self::create_snapshot`].
    pub fn ensure_snapshot(&self, request: CreateSnapshot) -> Operation<'_, Ensured<Snapshot>> {
        Box::pin(async move {
            let mut taken = Snapshot::default();
            let create = async {
                taken = self
                    .create_snapshot(&self.plan_snapshot(request.clone()).await?)
                    .await?;
                Ok::<(), Error>(())
            };
            let found = create_unless_found(
                || self.existing_snapshot(&request),
                create,
                |error| error.kind,
            )
            .await?;
            Ok(Ensured {
                created: found.is_none(),
                value: found.unwrap_or(taken),
            })
        })
    }

    /// The volume that `request` describes, once it is ready and served, or `None` if its name is
    /// free.
    pub fn existing_volume<'a>(
        &'a self,
        request: &'a CreateVolume,
    ) -> Operation<'a, Option<VolumeInfo>> {
        Box::pin(async move {
            let status = self.volume_status(&request.spec.name).await?;
            let Some(volume) = status.view.volume_named(&request.spec.name) else {
                return Ok(None);
            };
            Differences::of_volume(volume, request).refuse(&format!("volume {}", volume.name))?;
            self.wait_usable(volume).await.map(Some)
        })
    }

    /// An earlier request may still be in progress.
    pub(super) async fn wait_usable(&self, volume: &VolumeInfo) -> Result<VolumeInfo> {
        let created = self.applied(Change::Created(volume.id)).await;
        created.map_err(|error| {
            error.while_doing(&format!("volume {} exists, but is not ready", volume.name))
        })?;
        if let Some(gateway) = &volume.export {
            self.applied(Change::Exported {
                volume: &volume.name,
                gateway,
            })
            .await?;
        }
        self.volume(&volume.name).await
    }
}

/// How an object differs from a request, in words.
#[derive(Debug, Default)]
pub struct Differences(Vec<String>);

impl Differences {
    fn of_volume(volume: &VolumeInfo, request: &CreateVolume) -> Self {
        let CreateVolume {
            spec,
            gateways,
            encrypted,
        } = request;
        let VolumeSpec {
            name: _,
            size,
            replicas,
            stripes,
            chunk_size,
            min_in_sync,
            write_cache,
            export: _,
            options,
        } = spec;
        let mut all = Self::default();
        all.require(volume.snapshots.origin.is_none(), "it is a clone");
        let geometry = CloneSpec {
            size: Some(*size),
            replicas: Some(*replicas),
            stripes: Some(*stripes).filter(|stripes| *stripes != VolumeSpec::AUTO),
            chunk_size: Some(*chunk_size).filter(|bytes| *bytes != VolumeSpec::AUTO),
            min_in_sync: Some(*min_in_sync),
            write_cache: Some(*write_cache),
            ..CloneSpec::default()
        };
        all.geometry(volume, &geometry);
        all.compare(
            "encryption",
            switch(volume.options.encryption.is_encrypted()),
            switch(*encrypted),
        );
        all.options(volume, options.clone());
        all.require(volume.access.restricted || !options.restricted, ADMITS_ANY);
        all.gateways(volume, gateways.as_ref());
        all
    }

    /// A setting that the request leaves to the origin is not compared, because the origin may have
    /// changed since.
    pub(super) fn of_clone(clone: &VolumeInfo, request: &CloneVolume, snapshot_bytes: u64) -> Self {
        let CloneVolume {
            origin: _,
            spec,
            gateways,
            options: change,
        } = request;
        let mut all = Self::default();
        all.geometry(
            clone,
            &CloneSpec {
                size: spec.size.or(Some(snapshot_bytes)),
                ..spec.clone()
            },
        );
        all.options(clone, clone.options.inherited().changed(change));
        all.require(clone.access.restricted || !change.restrict, ADMITS_ANY);
        all.gateways(clone, gateways.as_ref());
        all
    }

    /// A share's list of networks is not compared, because it changes as clients come and go.
    fn options(&mut self, volume: &VolumeInfo, mut wanted: VolumeOptions) {
        if let (Some(found), Some(share)) = (volume.share(), &mut wanted.share) {
            share.allow.clone_from(&found.allow);
        }
        self.0.extend(volume.options.differences(&wanted));
    }

    fn geometry(&mut self, volume: &VolumeInfo, wanted: &CloneSpec) {
        let CloneSpec {
            name: _,
            size,
            replicas,
            stripes,
            chunk_size,
            min_in_sync,
            write_cache,
            export: _,
            options: _,
        } = *wanted;
        let bytes = proto_base::size::show_exactly;
        self.compare(
            "the size",
            bytes(volume.size),
            bytes(size.unwrap_or(volume.size)),
        );
        for (what, found, wanted) in [
            ("the number of replicas", volume.replicas, replicas),
            ("the number of stripes", volume.stripes() as u32, stripes),
            ("the chunk size", volume.chunk_size, chunk_size),
            ("min-in-sync", volume.min_in_sync, min_in_sync),
        ] {
            self.compare(what, found, wanted.unwrap_or(found));
        }
        let write_cache = write_cache.unwrap_or(volume.write_cache);
        self.compare(
            "the write cache",
            switch(volume.write_cache),
            switch(write_cache),
        );
    }

    /// A take-over swaps the owner and the partner, so a named gateway may have either role.
    pub fn gateways(&mut self, volume: &VolumeInfo, wanted: Option<&GatewayRequest>) {
        let Some(wanted) = wanted else {
            return self.require(volume.export.is_none(), "it is exported");
        };
        if volume.export.is_none() {
            return self.require(false, "it is not exported");
        }
        let mut named = Vec::from_iter(&wanted.owner);
        match &wanted.partner {
            PartnerRequest::Keep => {}
            PartnerRequest::Drop => self.require(volume.partner().is_none(), "it has two gateways"),
            PartnerRequest::Any => {
                self.require(volume.partner().is_some(), "it has only one gateway")
            }
            PartnerRequest::Named(partner) => named.push(partner),
        }
        for gateway in named {
            self.require(
                volume.is_served_by(gateway),
                &format!("{gateway} is not one of its gateways"),
            );
        }
    }

    pub(super) fn labels(&mut self, found: &Labels, wanted: &Labels) {
        self.0.extend(label_difference(found, wanted));
    }

    pub fn require(&mut self, holds: bool, otherwise: &str) {
        if !holds {
            self.0.push(otherwise.to_owned());
        }
    }

    pub fn compare<T: PartialEq + Display>(&mut self, what: &str, found: T, wanted: T) {
        self.require(found == wanted, &format!("{what} is {found}, not {wanted}"));
    }

    /// The conflict, if there is a difference.
    pub fn refuse(self, object: &str) -> Result {
        if self.0.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{object} already exists with other parameters: {}",
            self.0.join("; ")
        );
        Err(ErrorKind::AlreadyExists
            .error(message)
            .next("choose another name, or give the same parameters"))
    }
}

fn switch(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

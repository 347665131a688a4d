//! Renames a volume.

use proto_cluster::check::check_name;
use proto_cluster::cluster::VolumeInfo;
use proto_cluster::level::FeatureLevel;

use super::error::require_level;
use super::{Admin, Change, ErrorKind, Operation, state};

impl Admin {
    /// Renames a volume that no initiator uses, which changes its target name. Returns the volume
    /// once any export is served again. An encrypted volume is then locked, because gateways hold
    /// keys by name.
    pub fn rename_volume<'a>(&'a self, old: &'a str, new: &'a str) -> Operation<'a, VolumeInfo> {
        Box::pin(async move {
            let attempt = format!("renaming volume {old}");
            check_name("new name", new).map_err(|bad| ErrorKind::Usage.error(bad.to_string()))?;
            let status = self.status().await?;
            require_level(&status.view, FeatureLevel::LABELS, "renaming a volume")?;
            let volume = state::volume(&status, old).map_err(|error| {
                match status.view.volume_named(new) {
                    Some(_) => error.next(format!(
                        "volume {new} exists, so an earlier attempt may have succeeded"
                    )),
                    None => error,
                }
            })?;
            if old == new {
                return Ok(volume.clone());
            }
            // The members refuse these names too, but only after the volume has been closed.
            if new.contains('_') {
                let message = format!("{attempt}: iSCSI names do not allow '_'");
                return Err(ErrorKind::Invalid.error(message).next("use '-' instead"));
            }
            let mut others = status
                .view
                .volumes
                .iter()
                .filter(|other| other.id != volume.id && !other.is_deleted());
            if let Some(other) = others.find(|other| other.name.eq_ignore_ascii_case(new)) {
                let error = ErrorKind::AlreadyExists
                    .error(format!("{attempt}: volume {} already exists", other.name));
                return Err(error.next("choose another name"));
            }
            let rename = || Box::pin(self.control.rename_volume(volume.id, new)) as _;
            self.while_closed(&status, volume, &rename)
                .await
                .map_err(|error| error.while_doing(&attempt))?;
            let done = "; the renaming itself is done";
            let status = self
                .volume_status(new)
                .await
                .map_err(|error| error.and(done))?;
            let owner = status
                .view
                .volume(volume.id)
                .and_then(|renamed| renamed.export.as_deref());
            if let Some(gateway) = owner.filter(|gateway| state::is_up(&status, gateway)) {
                let served = self
                    .wait_applied(Change::Exported {
                        volume: new,
                        gateway,
                    })
                    .await;
                served.map_err(|error| error.and(done))?;
            }
            self.volume(new).await
        })
    }
}

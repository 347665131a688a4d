//! Released functions that the product no longer calls. Each drops the code and the next step of a
//! refusal.

use crate::cluster::{Refusal, VolumeInfo};
use crate::level::{FeatureLevel, Software, check_raise};

impl FeatureLevel {
    /// Checks that a cluster at this level may use `feature`, which level `needed` introduces.
    ///
    /// # Errors
    /// [`Refusal::Invalid`], which names the command that raises the level.
    pub fn require(self, needed: Self, feature: &str) -> Result<(), Refusal> {
        Ok(self.check_feature(needed, feature)?)
    }
}

impl VolumeInfo {
    /// Checks that a gateway that runs `software` may open this volume.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] when the volume uses a feature that the gateway lacks.
    pub fn admit_gateway(&self, gateway: &str, software: &Software) -> Result<(), Refusal> {
        Ok(self.check_gateway(gateway, software)?)
    }
}

/// Checks that every member is known to support `level`.
///
/// # Errors
/// [`Refusal::Invalid`], which names each member that is too old or whose software is unconfirmed.
pub fn check_members<'a>(
    level: FeatureLevel,
    members: impl IntoIterator<Item = (&'a str, Option<&'a Software>)>,
) -> Result<(), Refusal> {
    Ok(check_raise(level, members)?)
}

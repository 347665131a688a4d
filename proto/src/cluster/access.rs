//! Which initiators may log in to a volume.

use serde::{Deserialize, Serialize};

/// Which initiators may log in to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAccess {}

//! A volume's encryption and its wrapped keys.

use serde::{Deserialize, Serialize};

/// A volume's encryption and its wrapped keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionOptions {}

/// A change of [`EncryptionOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionChange {}

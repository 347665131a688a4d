//! Voters, failure domains and changes of membership.

use serde::{Deserialize, Serialize};

/// Voters, failure domains and changes of membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipView {}

//! Requests to the `Membership` service.

use super::*;

impl ControlClient {}

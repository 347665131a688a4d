//! Requests to the `Healing` service.

use super::*;

impl ControlClient {}

//! Requests to the `Partners` service.

use super::*;

impl ControlClient {}

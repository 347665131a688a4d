//! Requests to the `Remote` service.

use super::*;

impl ControlClient {}

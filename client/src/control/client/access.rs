//! Requests to the `Access` service.

use super::*;

impl ControlClient {}

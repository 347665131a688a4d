//! Requests to the `Events` service.

use super::*;

impl ControlClient {}

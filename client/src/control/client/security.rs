//! Requests to the `Security` service.

use super::*;

impl ControlClient {}

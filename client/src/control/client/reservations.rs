//! Requests to the `Reservations` service.

use super::*;

impl ControlClient {}

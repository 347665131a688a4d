//! Released items that the product no longer calls.

/// The address of port `other` on a host whose port `first` is reached at `addr`. Forwarded ports
/// keep their distance.
pub fn beside(addr: &str, first: u16, other: u16) -> Option<String> {
    crate::host::with_port_offset(addr, first, other)
}

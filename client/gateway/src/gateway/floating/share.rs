//! A share's floating address. The share agent holds it, so the gateway needs no capability.

use ipnet::IpNet;

use super::announce::announce;
use super::error::FloatingError;
use super::interface::Interface;
use super::{ANNOUNCEMENTS, LIFETIME, RENEWAL_INTERVAL};

/// An address, and the interface that is on its network.
pub struct FloatingAddress {
    address: IpNet,
    interface: Interface,
}

impl FloatingAddress {
    /// Fails if this host cannot hold the address.
    pub async fn find(address: IpNet) -> Result<Self, FloatingError> {
        let interface = Interface::for_address(address).await?;
        let interface = interface.ok_or(FloatingError::NoInterface)?;
        Ok(Self { address, interface })
    }

    /// Fails if another host answers at the address.
    pub async fn check_unused(&self) -> Result<(), FloatingError> {
        match self.interface.resolve(self.address.addr()).await? {
            Some(mac) => Err(FloatingError::InUse { mac }),
            None => Ok(()),
        }
    }

    /// Holds the address until that fails, or `is_leased` no longer holds.
    pub async fn hold(&self, is_leased: impl Fn() -> bool) -> Result<(), FloatingError> {
        for renewal in (0..u32::MAX).take_while(|_| is_leased()) {
            self.interface.add(self.address, LIFETIME).await?;
            // A former owner that wakes from a freeze answers ARP until its copy expires.
            if renewal < ANNOUNCEMENTS || renewal.is_multiple_of(4) {
                announce(&self.interface, self.address.addr()).map_err(FloatingError::Announce)?;
            }
            tokio::time::sleep(RENEWAL_INTERVAL).await;
        }
        Ok(())
    }

    pub async fn release(&self) {
        // If this fails, the address expires.
        let _ = self.interface.remove(self.address).await;
    }
}

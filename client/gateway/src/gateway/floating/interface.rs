//! This host's network interfaces and their addresses, through iproute2.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize;

use super::error::FloatingError;
use super::program::run;

const IP: &str = "ip";
const DISCARD_PORT: u16 = 9;
/// Time for two requests of the kernel, which are a second apart.
const RESOLUTION_TIME: Duration = Duration::from_millis(1_200);

/// An entry of `ip -json neigh`.
#[derive(Deserialize)]
struct Neighbour {
    lladdr: Option<String>,
}

/// An entry of `ip -json address`.
#[derive(Debug, Deserialize)]
pub(super) struct Interface {
    #[serde(rename = "ifindex")]
    pub index: u32,
    #[serde(rename = "ifname")]
    pub name: String,
    #[serde(default)]
    link_type: String,
    #[serde(default)]
    address: String,
    #[serde(default)]
    addr_info: Vec<Address>,
}

#[derive(Debug, Deserialize)]
struct Address {
    local: IpAddr,
    prefixlen: u8,
    /// It has a lifetime.
    #[serde(default)]
    dynamic: bool,
    #[serde(default)]
    noprefixroute: bool,
}

impl Interface {
    /// The interface whose network contains `floating`.
    pub async fn for_address(floating: IpNet) -> Result<Option<Self>, FloatingError> {
        choose(
            &run(Path::new(IP), &["-json", "address", "show"], &[]).await?,
            floating,
        )
    }

    /// The Ethernet address, if it has one.
    pub fn mac(&self) -> Option<[u8; 6]> {
        if self.link_type != "ether" {
            return None;
        }
        hex::decode(self.address.replace(':', ""))
            .ok()?
            .try_into()
            .ok()
    }

    /// Adds the address, or extends its life. It is deprecated, so the host does not choose it for
    /// its own connections.
    pub async fn add(&self, address: IpNet, lifetime: Duration) -> Result<(), FloatingError> {
        let text = address.to_string();
        let seconds = lifetime.as_secs().to_string();
        let mut args = vec![
            "address",
            "replace",
            &text,
            "dev",
            &self.name,
            "noprefixroute",
        ];
        args.extend(["valid_lft", &seconds, "preferred_lft", "0"]);
        args.extend(address.addr().is_ipv6().then_some("nodad"));
        run(Path::new(IP), &args, &[])
            .await
            .map(drop)
            .map_err(|error| match error {
                // `ip` has one exit status for all errors of the kernel. This process's
                // capabilities do not decide either, because `ip` may run with others. `run` sets
                // the C locale, so the text is not translated.
                FloatingError::ProgramFailed { errors, .. } if errors.contains("not permitted") => {
                    FloatingError::NotPermitted
                }
                other => other,
            })
    }

    /// The Ethernet address of the neighbour that answers for `ip`.
    pub async fn resolve(&self, ip: IpAddr) -> Result<Option<String>, FloatingError> {
        let text = ip.to_string();
        let neighbours = |verb| ["-json", "neigh", verb, "to", &text, "dev", &self.name];
        run(Path::new(IP), &neighbours("flush"), &[]).await?;
        // The datagram only makes the kernel resolve the address.
        let local = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        UdpSocket::bind(local)
            .and_then(|socket| socket.send_to(&[], (ip, DISCARD_PORT)))
            .map_err(FloatingError::Announce)?;
        tokio::time::sleep(RESOLUTION_TIME).await;
        let listing = run(Path::new(IP), &neighbours("show"), &[]).await?;
        let found: Vec<Neighbour> = serde_json::from_str(&listing)?;
        Ok(found.into_iter().find_map(|neighbour| neighbour.lladdr))
    }

    pub async fn remove(&self, address: IpNet) -> Result<(), FloatingError> {
        run(
            Path::new(IP),
            &["address", "delete", &address.to_string(), "dev", &self.name],
            &[],
        )
        .await
        .map(drop)
    }
}

fn choose(listing: &str, floating: IpNet) -> Result<Option<Interface>, FloatingError> {
    let all: Vec<Interface> = serde_json::from_str(listing)?;
    let ip = floating.addr();
    // Taking one of the host's own addresses would give it a lifetime, and remove it at the next
    // failover.
    let is_own = |known: &Address| known.local == ip && !(known.dynamic && known.noprefixroute);
    if let Some(owner) = all
        .iter()
        .find(|interface| interface.addr_info.iter().any(is_own))
    {
        return Err(FloatingError::OwnAddress {
            interface: owner.name.clone(),
        });
    }
    let is_near = |known: &Address| {
        known.local != ip
            && IpNet::new(known.local, known.prefixlen).is_ok_and(|net| net.contains(&ip))
    };
    Ok(all
        .into_iter()
        .find(|interface| interface.addr_info.iter().any(is_near)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = r#"[
        {"ifindex":1,"ifname":"lo","link_type":"loopback","address":"00:00:00:00:00:00",
         "addr_info":[{"local":"127.0.0.1","prefixlen":8}]},
        {"ifindex":2,"ifname":"eth0","link_type":"ether","address":"52:54:00:00:00:0a","addr_info":[
            {"local":"10.0.0.4","prefixlen":24,"dynamic":true},
            {"local":"10.0.0.50","prefixlen":24,"dynamic":true,"noprefixroute":true},
            {"local":"fd00::4","prefixlen":64}]}]"#;

    #[test]
    fn the_interface_is_the_one_on_the_network_of_the_address() {
        let chosen = |address: &str| choose(LISTING, address.parse().unwrap());
        for address in ["10.0.0.50/24", "10.0.0.51/32", "fd00::50/64"] {
            assert_eq!(
                chosen(address).unwrap().unwrap().mac(),
                Some([0x52, 0x54, 0, 0, 0, 10])
            );
        }
        assert_eq!(chosen("127.0.0.9/8").unwrap().unwrap().mac(), None);
        assert!(chosen("192.0.2.1/24").unwrap().is_none());
        assert!(matches!(
            chosen("10.0.0.4/24"),
            Err(FloatingError::OwnAddress { .. })
        ));
    }
}

//! The discovery log. Its entries have addresses, because Linux and SPDK do not resolve a name
//! there.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::command::put;
use crate::connect::DISCOVERY_NQN;
use crate::limits::MAX_QUEUE_ENTRIES;

/// Bytes in the log's header, and in each of its entries.
pub(super) const RECORD_BYTES: usize = 1024;

/// One portal of one subsystem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub subsystem: String,
    /// The gateway's tag for this volume.
    pub tag: u16,
    /// The portal is this gateway's.
    pub is_local: bool,
    /// What is `None` is the same as in the host's connection to the discovery controller.
    pub host: Option<String>,
    pub port: Option<u16>,
}

/// What a discovery controller lists.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Directory {
    /// All discovery controllers share the records.
    records: Vec<Arc<Record>>,
    /// The address that the host has connected to.
    local: SocketAddr,
    /// By the records' host names.
    addresses: BTreeMap<String, IpAddr>,
}

impl Directory {
    /// `resolved` has the addresses of the records' hosts. Another gateway without a usable address
    /// is left out.
    pub(crate) fn new(
        mut records: Vec<Arc<Record>>,
        local: SocketAddr,
        resolved: BTreeMap<String, Vec<IpAddr>>,
    ) -> Self {
        // Many systems resolve their own name to a loopback address.
        let is_usable =
            |ip: &IpAddr| !ip.is_unspecified() && (!ip.is_loopback() || local.ip().is_loopback());
        let best = |all: Vec<IpAddr>| {
            all.into_iter()
                .filter(is_usable)
                .min_by_key(|ip| ip.is_ipv4() != local.is_ipv4())
        };
        let addresses: BTreeMap<_, _> = resolved
            .into_iter()
            .filter_map(|(host, all)| Some((host, best(all)?)))
            .collect();
        records.retain(|record| {
            record.is_local
                || record
                    .host
                    .as_ref()
                    .is_some_and(|it| addresses.contains_key(it))
        });
        let own = Record {
            subsystem: DISCOVERY_NQN.into(),
            tag: 0,
            is_local: true,
            host: None,
            port: None,
        };
        records.insert(0, Arc::new(own));
        records.shrink_to_fit();
        Self {
            records,
            local,
            addresses,
        }
    }

    /// `count` entries from number `first` on, where the header has number 0.
    pub(super) fn encode(&self, generation: u64, first: usize, count: usize) -> Vec<u8> {
        let mut header = vec![0; RECORD_BYTES];
        put(&mut header, 0, generation.to_le_bytes());
        put(&mut header, 8, (self.records.len() as u64).to_le_bytes());
        let entries = self
            .records
            .iter()
            .skip(first.saturating_sub(1))
            .map(|record| self.entry(record));
        let header = if first == 0 { Some(header) } else { None };
        header
            .into_iter()
            .chain(entries)
            .take(count)
            .flatten()
            .collect()
    }

    fn entry(&self, record: &Record) -> Vec<u8> {
        let ip = record
            .host
            .as_ref()
            .and_then(|host| self.addresses.get(host))
            .copied()
            .unwrap_or(self.local.ip());
        let is_own = record.subsystem == DISCOVERY_NQN;
        let mut entry = vec![0; RECORD_BYTES];
        // TCP, the family, the current discovery subsystem or an NVM subsystem, and optional flow
        // control. nvme-cli tries TLS if the entry says anything about it.
        put(
            &mut entry,
            0,
            [
                3,
                if ip.is_ipv6() { 2 } else { 1 },
                if is_own { 3 } else { 2 },
                1 << 2,
            ],
        );
        put(&mut entry, 4, record.tag.to_le_bytes());
        put(&mut entry, 6, u16::MAX.to_le_bytes());
        put(&mut entry, 8, MAX_QUEUE_ENTRIES.to_le_bytes());
        entry[10] = u8::from(is_own); // DUPRETINFO: the host would find the same log there
        put(
            &mut entry,
            32,
            record.port.unwrap_or(self.local.port()).to_string(),
        );
        put(&mut entry, 256, &record.subsystem);
        put(&mut entry, 512, ip.to_string());
        entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::controller::logs::{DISCOVERY, Logs};

    fn text(field: &[u8]) -> &str {
        std::str::from_utf8(field).unwrap().trim_end_matches('\0')
    }

    /// The log at 10.0.0.1, for one portal whose name has these addresses.
    fn log(is_local: bool, addresses: &str) -> Vec<u8> {
        let record = Record {
            subsystem: "tank".into(),
            tag: 1,
            is_local,
            host: Some("a".into()),
            port: Some(4420),
        };
        let addresses: Vec<IpAddr> = addresses
            .split_whitespace()
            .map(|ip| ip.parse().unwrap())
            .collect();
        let local = SocketAddr::from(([10, 0, 0, 1], 8009));
        Directory::new(
            vec![Arc::new(record)],
            local,
            [("a".to_owned(), addresses)].into(),
        )
        .encode(1, 0, 9)
    }

    #[test]
    fn log_begins_with_an_entry_for_itself() {
        let log = log(true, "");
        let own = &log[RECORD_BYTES..];
        assert_eq!((log[8], own[2], own[10]), (2, 3, 1));
        assert_eq!(
            [&own[256..512], &own[512..768], &own[32..64]].map(text),
            [DISCOVERY_NQN, "10.0.0.1", "8009"]
        );
    }

    #[test]
    fn entry_has_an_address_that_the_host_can_use() {
        for (is_local, addresses, expected) in [
            (false, "fd00::2 10.0.0.2 10.0.0.3", Some((1, "10.0.0.2"))),
            (false, "127.0.1.1 fd00::2", Some((2, "fd00::2"))),
            (false, "0.0.0.0", None),
            (true, "192.0.2.1", Some((1, "192.0.2.1"))),
            (true, "127.0.1.1", Some((1, "10.0.0.1"))),
        ] {
            let log = log(is_local, addresses);
            let entry = log
                .chunks(RECORD_BYTES)
                .nth(2)
                .map(|entry| (entry[1], text(&entry[512..768])));
            assert_eq!(
                (entry, log[8]),
                (expected, 1 + u8::from(expected.is_some())),
                "{addresses}"
            );
        }
    }

    /// nvme-cli reads the header first, and then the entries in pieces of 4 KiB.
    #[test]
    fn long_log_is_complete_when_it_is_read_in_pieces() {
        let names: Vec<String> = (0..11).map(|number| format!("volume-{number}")).collect();
        let record = |name: &String| Record {
            subsystem: name.clone(),
            tag: 1,
            is_local: true,
            host: None,
            port: None,
        };
        let records = names.iter().map(record).map(Arc::new).collect();
        let mut logs = Logs::default();
        logs.set_directory(Directory::new(
            records,
            SocketAddr::from(([10, 0, 0, 1], 8009)),
            BTreeMap::new(),
        ));
        let mut entries = Vec::new();
        for offset in [1024_u64, 5120, 9216] {
            let mut command = [0; 64];
            put(&mut command, 32, 4096_u32.to_le_bytes());
            put(&mut command, 40, [DISCOVERY, 0, 0xff, 3]);
            put(&mut command, 48, offset.to_le_bytes());
            entries.extend(logs.read(&Command(command), true).unwrap());
        }
        let listed: Vec<_> = entries
            .chunks(RECORD_BYTES)
            .skip(1)
            .map(|entry| text(&entry[256..512]))
            .collect();
        assert_eq!(listed, names);
    }
}

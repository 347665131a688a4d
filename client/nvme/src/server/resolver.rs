//! Resolves the names of gateways for the discovery log. Discovery needs no authentication, so its
//! hosts share the lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// Timeout for one lookup. After a failure, the name keeps its earlier addresses.
const LOOKUP_TIME: Duration = Duration::from_secs(2);
/// Shortest interval between two lookups of a name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

struct Answer {
    at: Instant,
    addresses: Vec<IpAddr>,
}

/// Clones share their answers.
#[derive(Clone, Default)]
pub(super) struct Resolver(Arc<Mutex<BTreeMap<String, Answer>>>);

impl Resolver {
    /// The addresses of each host, which may be an address itself.
    pub(super) async fn resolve(&self, hosts: BTreeSet<String>) -> BTreeMap<String, Vec<IpAddr>> {
        let mut answers = self.0.lock().await;
        let mut lookups = JoinSet::new();
        for host in &hosts {
            if answers
                .get(host)
                .is_none_or(|answer| answer.at.elapsed() >= LOOKUP_INTERVAL)
            {
                lookups.spawn(look_up(host.clone()));
            }
        }
        for (host, found) in lookups.join_all().await {
            let addresses = found
                .or_else(|| Some(answers.remove(&host)?.addresses))
                .unwrap_or_default();
            answers.insert(
                host,
                Answer {
                    at: Instant::now(),
                    addresses,
                },
            );
        }
        hosts
            .into_iter()
            .filter_map(|host| answers.get(&host).map(|it| (host, it.addresses.clone())))
            .collect()
    }
}

async fn look_up(host: String) -> (String, Option<Vec<IpAddr>>) {
    let Ok(Ok(found)) = timeout(LOOKUP_TIME, lookup_host((host.clone(), 0_u16))).await else {
        tracing::warn!(
            host,
            "cannot resolve a gateway's name for NVMe discovery; set its `advertise` to an address"
        );
        return (host, None);
    };
    let addresses = found.map(|addr| addr.ip().to_canonical()).collect();
    (host, Some(addresses))
}

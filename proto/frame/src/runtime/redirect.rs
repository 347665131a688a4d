//! Substitutes for servers' addresses, for a host that reaches them elsewhere than the metadata
//! says. They apply to all of this process's connections. TLS still checks which server answers.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

struct Substitute {
    addr: String,
    /// The next connection goes to `addr`, and not to the original.
    is_used: bool,
}

/// By redirected `host:port`.
static TABLE: Mutex<BTreeMap<String, Substitute>> = Mutex::new(BTreeMap::new());

fn table() -> MutexGuard<'static, BTreeMap<String, Substitute>> {
    TABLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replaces all substitutes.
pub fn set(substitutes: impl IntoIterator<Item = (String, String)>) {
    *table() = substitutes
        .into_iter()
        .map(|(from, addr)| {
            (
                from,
                Substitute {
                    addr,
                    is_used: true,
                },
            )
        })
        .collect();
}

static BLOCKED: LazyLock<watch::Sender<Vec<String>>> = LazyLock::new(watch::Sender::default);

/// Replaces the addresses whose new connections get no answer. A drill cuts the links of a
/// development cluster with this.
#[doc(hidden)]
pub fn block(addrs: Vec<String>) {
    BLOCKED.send_replace(addrs);
}

/// Waits while [`block`] lists `addr`.
#[doc(hidden)]
pub async fn until_unblocked(addr: &str) {
    let is_free = |blocked: &Vec<String>| blocked.iter().all(|it| it != addr);
    let _ = BLOCKED.subscribe().wait_for(is_free).await;
}

/// Runs `connect` with the address to use for `addr`. After a failure the next call uses the other
/// of the two addresses, because the server may have returned to its old one.
///
/// # Errors
/// Those of `connect`.
pub async fn with<T, E, F: Future<Output = Result<T, E>>>(
    addr: &str,
    connect: impl FnOnce(String) -> F,
) -> Result<T, E> {
    until_unblocked(addr).await;
    let substitute = table()
        .get(addr)
        .filter(|substitute| substitute.is_used)
        .map(|substitute| substitute.addr.clone());
    let was_used = substitute.is_some();
    let result = connect(substitute.unwrap_or_else(|| addr.to_owned())).await;
    if let Some(substitute) = table().get_mut(addr) {
        substitute.is_used = was_used == result.is_ok();
    }
    result
}

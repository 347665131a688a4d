//! The share agent. It runs as root beside a gateway, and serves that gateway's shares with the
//! kernel's NFS server. `docs/design/shares.md` has its rules, F1 to F12.
//!
//! - `agent`: the link to the gateway, and a task for each share;
//! - `decide`: when a share's server starts and stops;
//! - `host`: whether this host can run a server;
//! - `server`: one mount of a volume, from its login to its logout;
//! - `process`: runs the relay as a process without privileges;
//! - `relay`: passes the clients' requests to nfsd, and answers those that a failover repeats;
//! - `nfs`: the parts of NFS that the relay and the probe need;
//! - `sys`: system calls that no dependency wraps safely.
//!
//! It is not part of md99's public API.

mod agent;
mod decide;
mod host;
// Public only for the fuzz targets, as is `ledger`.
pub mod nfs;
mod process;
mod relay;
mod server;
mod sys;

use cli_host::{Failure, Outcome};
use proto_cluster::cluster::{Reason, ReasonCode};

pub use self::agent::run;
pub use self::host::missing_programs;
pub use self::process::ConfinedRelay;
pub use self::relay::ledger;

/// Adds the attempt to an error.
trait Attempt<T> {
    fn cannot(self, attempt: &str) -> Outcome<T>;
}

impl<T, E: std::fmt::Display> Attempt<T> for Result<T, E> {
    fn cannot(self, attempt: &str) -> Outcome<T> {
        self.map_err(|error| Failure::new(format!("cannot {attempt}: {error}")))
    }
}

fn reason(code: ReasonCode, failure: Failure) -> Reason {
    Reason {
        code,
        cause: failure.message,
        next: failure.next,
    }
}

/// Runs a call that may wait for the volume. Its thread has the namespaces of the runtime's thread.
async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(call).await?
}

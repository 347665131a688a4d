//! Renews a certificate. A storage node signs its own, and every other identity asks a storage node.

use std::error::Error;
use std::time::Duration;

use super::{Dial, describe};
use crate::pb;
use crate::pb::credentials_client::CredentialsClient;
use crate::tls::{Authority, Expect, Tls, unix_ms};

const DIAL: Dial = Dial::new(Duration::from_secs(1), Duration::from_secs(2));
/// Timeout for asking one node.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Intervals between checks, and between attempts while the certificate is due. Checks are frequent, because correcting
/// a clock that was years behind makes the certificate expire at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

impl Tls {
    /// Renews the certificate if it is due, asking the members at `addrs` in turn. Returns false if it is still due.
    pub async fn renew_if_due(&self, addrs: &[String]) -> bool {
        if !self.is_due_for_renewal() {
            return true;
        }
        let renewed = self.renew(addrs).await;
        match &renewed {
            Ok(()) => tracing::info!("certificate renewed"),
            Err(error) => tracing::warn!(why = %describe(&**error), "cannot renew the certificate yet"),
        }
        renewed.is_ok()
    }

    /// Renews the certificate whenever it is due. Never returns.
    pub async fn keep_renewed(&self, addrs: impl Fn() -> Vec<String>) {
        let mut retry = RETRY_INTERVAL / 8;
        loop {
            let is_current = self.renew_if_due(&addrs()).await;
            retry = if is_current { RETRY_INTERVAL / 8 } else { (retry * 2).min(RETRY_INTERVAL) };
            tokio::time::sleep(if is_current { CHECK_INTERVAL } else { retry }).await;
        }
    }

    async fn renew(&self, addrs: &[String]) -> Fallible<()> {
        let (dir, own) = self.dir().zip(self.identity()).ok_or("there is no credential directory")?;
        let public_key = dir.public_key()?;
        let issued = match Authority::open(dir.path())? {
            Some(authority) => pb::Certificates {
                identity: authority.issue(&own.principal, own.since, &public_key, unix_ms())?,
                ca: authority.certificate().to_vec(),
            },
            None => self.ask_nodes(addrs, public_key).await?,
        };
        let tls = self.clone();
        Ok(tokio::task::spawn_blocking(move || tls.install(&issued.ca, &issued.identity)).await??)
    }

    async fn ask_nodes(&self, addrs: &[String], public_key: Vec<u8>) -> Fallible<pb::Certificates> {
        let mut last = "no storage node is known".into();
        for addr in addrs {
            let request = pb::RenewRequest { public_key: public_key.clone(), unix_ms: unix_ms() };
            let mut node = CredentialsClient::new(self.insisting().channel(addr, Expect::AnyNode, &DIAL)?);
            match tokio::time::timeout(TIMEOUT, node.renew(request)).await {
                Ok(Ok(issued)) => return Ok(issued.into_inner()),
                // Every node would give the same refusal, such as for a wrong clock.
                Ok(Err(status)) if status.code() == tonic::Code::InvalidArgument => return Err(status.into()),
                Ok(Err(status)) => last = format!("{addr}: {}", describe(&status)),
                Err(_) => last = format!("{addr}: no answer in time"),
            }
        }
        Err(last.into())
    }
}

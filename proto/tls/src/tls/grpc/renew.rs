//! Renews a certificate. A storage node signs its own, and every other identity asks a storage
//! node.
//!
//! When the CA is replaced, the identity gets a new key and a certificate from the new CA, and
//! confirms that to raft.

use std::error::Error;
use std::time::Duration;

use proto_cluster::cluster::Principal;
use proto_messages::pb;

use super::{calls, describe};
use crate::tls::Dial;
use crate::tls::endorsement::generation_of;
use crate::tls::{Authority, CredentialDir, CredentialError, Expect, Identity, Tls, unix_ms};

const DIAL: Dial = Dial::new(Duration::from_secs(1), Duration::from_secs(2));
/// Timeout for asking one node.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Intervals between checks, and between attempts while the certificate is due. Checks are
/// frequent, because correcting a clock that was years behind makes the certificate expire at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const FIRST_RETRY: Duration = Duration::from_millis(625);

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

impl Tls {
    /// Renews the certificate if it is due or its CA is being replaced, asking the members at
    /// `addrs` in turn. Returns false if that has failed.
    pub async fn renew_if_due(&self, addrs: &[String]) -> bool {
        if !self.is_due_for_renewal() && !self.is_behind_rotation() {
            return true;
        }
        let renewed = self.catch_up(addrs).await;
        if let Err(error) = &renewed {
            tracing::warn!(why = %describe(&**error), "cannot renew the certificate yet");
        }
        renewed.is_ok()
    }

    /// Renews the certificate whenever it is due. Never returns.
    pub async fn keep_renewed(&self, addrs: impl Fn() -> Vec<String>) {
        let mut retry = FIRST_RETRY;
        loop {
            if !self.renew_if_due(&addrs()).await {
                tokio::time::sleep(retry).await;
                retry = (retry * 2).min(RETRY_INTERVAL);
                continue;
            }
            retry = FIRST_RETRY;
            // A confirmation takes a moment to show in this process's view.
            tokio::time::sleep(FIRST_RETRY).await;
            if tokio::time::timeout(CHECK_INTERVAL, self.behind_rotation())
                .await
                .is_err()
            {
                self.reread().await;
            }
        }
    }

    /// Picks up what another process has stored in the directory, such as `renew-identity`.
    #[doc(hidden)]
    pub async fn reread(&self) {
        if self.dir().is_some() && self.identity().is_some() {
            // The credentials in memory stay in use, and the host check reports an unusable
            // directory.
            let _ = self
                .in_dir(|tls, dir| {
                    if tls.is_stored_in(dir) {
                        Ok(())
                    } else {
                        tls.reload()
                    }
                })
                .await;
        }
    }

    async fn in_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &CredentialDir) -> Result<T, CredentialError> + Send + 'static,
    ) -> Fallible<T> {
        let tls = self.clone();
        let dir = self
            .dir()
            .ok_or("there is no credential directory")?
            .clone();
        Ok(tokio::task::spawn_blocking(move || work(&tls, &dir)).await??)
    }

    async fn catch_up(&self, addrs: &[String]) -> Fallible<()> {
        self.in_dir(|tls, _| tls.follow_rotation()).await?;
        let own = self.identity().ok_or("there is no certificate")?;
        let rotation = self.rotation();
        let mut needs_switch = own.generation < rotation.generation;
        if !needs_switch && self.is_due_for_renewal() {
            let public_key = self
                .in_dir(|_, dir| dir.lock().and_then(|_lock| dir.public_key()))
                .await?;
            let issued = self.obtain(&own, addrs, public_key).await?;
            // An identity with an expired certificate gets no view, and learns of a rotation only
            // here.
            needs_switch = generation_of(&issued.ca) > own.generation;
            if !needs_switch {
                self.in_dir(move |tls, _| tls.install(&issued.ca, &issued.identity))
                    .await?;
                tracing::info!("certificate renewed");
            }
        }
        if needs_switch {
            let public_key = self.in_dir(|_, dir| dir.next_public_key()).await?;
            let issued = self.obtain(&own, addrs, public_key).await?;
            if generation_of(&issued.ca) < rotation.generation {
                return Err("the storage node has not learned of the new CA yet".into());
            }
            self.in_dir(move |tls, dir| {
                dir.switch(&issued.ca, &issued.identity)
                    .and_then(|_| tls.reload())
            })
            .await?;
            tracing::info!("switched to a certificate from the new CA");
        }
        if rotation.pending.contains(&own.principal) {
            self.confirm(&own, addrs).await?;
        }
        Ok(())
    }

    /// The CA in this identity's directory, unless its key is that of an older CA.
    async fn own_authority(&self) -> Fallible<Option<Authority>> {
        let authority = self.in_dir(|_, dir| Authority::open(dir.path())).await?;
        Ok(authority.filter(|authority| authority.generation() >= self.newest_generation()))
    }

    async fn obtain(
        &self,
        own: &Identity,
        addrs: &[String],
        public_key: Vec<u8>,
    ) -> Fallible<pb::Certificates> {
        let Some(authority) = self.own_authority().await? else {
            return self.ask_nodes(addrs, public_key).await;
        };
        let identity = authority.issue(&own.principal, own.since, &public_key, unix_ms())?;
        Ok(pb::Certificates {
            identity,
            ca: authority.certificate().to_vec(),
        })
    }

    /// The new connection proves that the certificate works. A storage node also needs the CA's key
    /// first.
    async fn confirm(&self, own: &Identity, addrs: &[String]) -> Fallible<()> {
        if matches!(own.principal, Principal::Node(_)) && self.own_authority().await?.is_none() {
            return Err("this node does not have the new CA's key yet".into());
        }
        let mut last = "no member is known".into();
        for addr in addrs {
            let member = self
                .insisting()
                .channel(addr, Expect::Member(None), &DIAL)?;
            match tokio::time::timeout(TIMEOUT, calls::confirm_certificate(member)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(status)) => last = format!("{addr}: {}", describe(&status)),
                Err(_) => last = format!("{addr}: no answer in time"),
            }
        }
        Err(last.into())
    }

    async fn ask_nodes(&self, addrs: &[String], public_key: Vec<u8>) -> Fallible<pb::Certificates> {
        let mut last = "no storage node is known".into();
        for addr in addrs {
            let request = pb::RenewRequest {
                public_key: public_key.clone(),
                unix_ms: unix_ms(),
            };
            let node = self.insisting().channel(addr, Expect::AnyNode, &DIAL)?;
            match tokio::time::timeout(TIMEOUT, calls::renew(node, request)).await {
                Ok(Ok(issued)) => return Ok(issued),
                // Every node would give the same refusal, such as for a wrong clock.
                Ok(Err(status)) if status.code() == tonic::Code::InvalidArgument => {
                    return Err(status.into());
                }
                Ok(Err(status)) => last = format!("{addr}: {}", describe(&status)),
                Err(_) => last = format!("{addr}: no answer in time"),
            }
        }
        Err(last.into())
    }
}

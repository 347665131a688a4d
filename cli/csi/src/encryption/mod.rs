//! Encrypted claims. A Kubernetes Secret holds what opens a volume's key slot, and the driver
//! stores it nowhere.
//!
//! A gateway forgets its keys when it stops. Attaching unlocks a volume, and `keeper` unlocks it
//! again.

mod keeper;

use cli_api::exports::{Connection, PortalRole};
use cli_api::keys::Secret;
use tonic::{Code, Status};

pub use self::keeper::Keeper;
use crate::api::Api;
use crate::{Answer, Map};

/// The key's name in a Secret.
pub const SECRET_KEY: &str = "encryptionKey";
/// md99 would stretch a shorter key like a passphrase, with 256 MiB for each unlocking.
const MIN_KEY_BYTES: usize = 32;
const MAX_KEY_BYTES: usize = 4096;

/// It has neither `Debug` nor `Display`, so that it cannot reach a log.
pub struct Key(String);

impl Key {
    fn new(text: &str) -> Answer<Self> {
        if !(MIN_KEY_BYTES..=MAX_KEY_BYTES).contains(&text.len()) {
            return Err(Status::invalid_argument(format!(
                "the Secret's {SECRET_KEY} must have {MIN_KEY_BYTES} to {MAX_KEY_BYTES} bytes; make one with \
                 `openssl rand -hex 32`"
            )));
        }
        Ok(Self(text.to_owned()))
    }

    /// The key among the secrets of a request.
    pub fn among(secrets: &Map) -> Answer<Option<Self>> {
        secrets
            .get(SECRET_KEY)
            .map(|text| Self::new(text))
            .transpose()
    }

    pub fn secret(&self) -> Secret {
        Secret {
            passphrase: None,
            key: Some(self.0.clone()),
        }
    }

    pub fn wrong(volume: &str) -> Status {
        Status::invalid_argument(format!(
            "the Secret's {SECRET_KEY} does not open volume {volume}; restore the key with which it was created"
        ))
    }
}

/// A gateway that did not get the key.
struct UnlockFailure {
    is_owner: bool,
    status: Status,
}

/// Unlocks a volume on each of its gateways that runs.
async fn unlock_each(
    api: &Api,
    volume: &str,
    connection: &Connection,
    key: &Key,
) -> Vec<UnlockFailure> {
    let mut failures = Vec::new();
    for portal in &connection.portals {
        if portal.role != PortalRole::Floating
            && portal.up
            && let Err(status) = api.unlock(volume, portal, key).await
        {
            failures.push(UnlockFailure {
                is_owner: portal.role == PortalRole::Owner,
                status,
            });
        }
    }
    failures
}

/// Unlocks a volume for an attachment. A locked partner does not keep a pod from starting, and
/// shows in md99's status.
pub async fn unlock(api: &Api, volume: &str, connection: &Connection, key: &Key) -> Answer {
    for UnlockFailure { is_owner, status } in unlock_each(api, volume, connection, key).await {
        if is_owner || status.code() == Code::InvalidArgument {
            return Err(status);
        }
        tracing::warn!(volume, "{}", status.message());
    }
    Ok(())
}

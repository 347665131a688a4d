//! Gives a gateway a volume's key. Only the server on the gateway's own host can do that.

use std::time::Duration;

use cli_api::compatibility::encode;
use cli_api::exports::Portal;
use cli_api::keys::Unlock;
use cli_api::values::Name;
use reqwest::Method;
use tonic::{Code, Status};

use super::http::{JSON, Request};
use super::{Api, ask};
use crate::Answer;
use crate::encryption::Key;

/// The server waits up to 30 s for the gateway's report.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(40);

impl Api {
    /// Tries the portal's host first, because the configured addresses may leave it out, or lead to
    /// any host.
    pub async fn unlock(&self, volume: &str, portal: &Portal, key: &Key) -> Answer {
        let token = self
            .token()
            .map_err(|failure| Status::unavailable(failure.to_string()))?;
        let gateway = &portal.gateway;
        let request = Request {
            method: Method::POST,
            route: &format!("/api/v1/volumes/{volume}/unlock"),
            token: &token,
            media_type: JSON,
            body: encode(&Unlock {
                secret: key.secret(),
                gateway: Some(Name(gateway.clone())),
            })
            .into(),
            ca_file: self.config.ca_file.as_deref(),
            timeout: UNLOCK_TIMEOUT,
        };
        let configured = self
            .addresses()
            .map_err(|failure| Status::unavailable(failure.to_string()))?;
        let mut addresses = configured
            .first()
            .map(|it| it.at_host_of(&portal.address))
            .unwrap_or_default();
        addresses.extend(configured);
        let mut failures = Vec::new();
        for address in &addresses {
            match ask(address, &request).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == Code::InvalidArgument => {
                    return Err(Key::wrong(volume));
                }
                Ok(Err(status)) => failures.push(format!("{address}: {}", status.message())),
                Err(why) => failures.push(format!("{address}: {why}")),
            }
        }
        Err(Status::unavailable(format!(
            "cannot unlock volume {volume} on {gateway}, whose host must run md99's API: {}",
            failures.join("; ")
        )))
    }
}

//! Gives a gateway a volume's key. Only the server on the gateway's own host can do that.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::json;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::objects::Portal;
use super::{Api, Outage, http, interpret};
use crate::Answer;
use crate::encryption::Key;

/// The server waits up to 30 s for the gateway's report.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(40);

impl Api {
    /// Tries the portal's host first, because the configured addresses may leave it out, or lead to any host.
    pub async fn unlock(&self, volume: &str, portal: &Portal, key: &Key) -> Answer {
        let token = self.token().map_err(|failure| Status::unavailable(failure.to_string()))?;
        let (gateway, route) = (&portal.gateway, format!("/api/v1/volumes/{volume}/unlock"));
        let body = Bytes::from(json!({"secret": key.secret(), "gateway": gateway}).to_string());
        let configured = self.addresses().map_err(|failure| Status::unavailable(failure.to_string()))?;
        let ca_file = self.config.ca_file.as_deref();
        let mut addresses = configured.first().map(|it| it.at_host_of(&portal.address)).unwrap_or_default();
        addresses.extend(configured);
        let mut failures = Vec::new();
        for address in &addresses {
            let exchange = address.exchange(ca_file, &token, Method::POST, &route, http::JSON, body.clone());
            let answer = match timeout(UNLOCK_TIMEOUT, exchange).await {
                Ok(Ok((status, response))) => interpret(status, response),
                Ok(Err(error)) => Err(Outage::Unreachable(error.to_string())),
                Err(_) => Err(Outage::Silent(UNLOCK_TIMEOUT)),
            };
            match answer {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == Code::InvalidArgument => return Err(Key::wrong(volume)),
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

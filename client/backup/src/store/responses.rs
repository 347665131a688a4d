//! Corrects the answers that `object_store` would misread.
//!
//! - `rclone serve s3` answers a range request with status 200 instead of 206, which `object_store`
//!   refuses. `object_store` still checks the `Content-Range`.
//! - `object_store` takes a truncated listing without a continuation token for a complete one, and a
//!   proxy's web page for an empty one (B14).

use futures::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

use super::s3::element;

const PARTIAL_CONTENT: u16 = 206;
const BAD_REQUEST: u16 = 400;
const BAD_GATEWAY: u16 = 502;
/// The error code that replaces a truncated listing without a continuation token.
pub(super) const NO_TOKEN: &str = "NoContinuationToken";

#[derive(Debug)]
pub(super) struct Connector;

#[derive(Debug)]
struct Service(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(
            ReqwestConnector::default().connect(options)?,
        )))
    }
}

impl HttpService for Service {
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let is_listing = request
                .uri()
                .query()
                .is_some_and(|query| query.contains("list-type=2"));
            let mut response = self.0.execute(request).await?;
            if is_listing && response.status().is_success() {
                return check_listing(response).await;
            }
            if response.status().as_u16() == 200 && response.headers().contains_key("content-range")
            {
                *response.status_mut() = PARTIAL_CONTENT.try_into().expect("it is a status code");
            }
            Ok(response)
        })
    }
}

/// Turns a listing into an error, unless it is complete or says how to continue.
async fn check_listing(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    let body = body.bytes().await?;
    let xml = String::from_utf8_lossy(&body);
    let has_token = element(&xml, "NextContinuationToken").is_some_and(|token| !token.is_empty());
    let (status, code) = match element(&xml, "IsTruncated") {
        Some("true") if !has_token => (BAD_REQUEST, NO_TOKEN),
        None if !xml.contains("ListBucketResult") => (BAD_GATEWAY, "InvalidListing"),
        _ => return Ok(HttpResponse::from_parts(head, body.into())),
    };
    head.status = status.try_into().expect("it is a status code");
    let error = format!("<Code>{code}</Code><Message>the answer is not a whole listing</Message>");
    Ok(HttpResponse::from_parts(head, error.into()))
}

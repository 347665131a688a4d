//! Accepts the answers of `rclone serve s3` to range requests. They have status 200 instead of 206,
//! which `object_store` refuses. `object_store` still checks their `Content-Range`.

use futures::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

const PARTIAL_CONTENT: u16 = 206;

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
            let mut response = self.0.execute(request).await?;
            if response.status().as_u16() == 200 && response.headers().contains_key("content-range")
            {
                *response.status_mut() = PARTIAL_CONTENT.try_into().expect("it is a status code");
            }
            Ok(response)
        })
    }
}

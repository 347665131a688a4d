//! Runs each call to its end, even if the caller gives up.
//!
//! A cancelled call would release its volume's lock while its request or its `mkfs` is still in
//! progress. Each call has its own thread, so a system call that blocks on one volume delays no
//! other.

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Code, Response, Status};

use crate::Answer;

/// Most calls in progress. A further call is refused, and its caller repeats it.
const MAX_CALLS: u32 = 256;

static CALLS: Semaphore = Semaphore::const_new(MAX_CALLS as usize);

/// Implements a generated service trait with methods of the form
/// `async fn(&self, Request) -> Answer<Response>`.
macro_rules! service {
    ($service:path, $server:ty { $($call:ident($request:ident) -> $response:ident = $method:ident;)* }) => {
        #[tonic::async_trait]
        impl $service for $server {$(
            async fn $call(
                self: std::sync::Arc<Self>,
                request: tonic::Request<$crate::pb::$request>,
            ) -> $crate::Answer<tonic::Response<$crate::pb::$response>> {
                let server = self;
                let work = move || async move { server.$method(request.into_inner()).await };
                $crate::calls::run(stringify!($call), work).await
            }
        )*}
    };
}
pub(crate) use service;

pub async fn run<T, F>(
    call: &'static str,
    work: impl FnOnce() -> F + Send + 'static,
) -> Answer<Response<T>>
where
    T: Send + 'static,
    F: Future<Output = Answer<T>>,
{
    let busy = |_| {
        Status::unavailable(format!(
            "the driver has {MAX_CALLS} calls in progress; repeat this call"
        ))
    };
    let permit = CALLS.try_acquire().map_err(busy)?;
    let thread = tokio::task::spawn_blocking(move || {
        let answer = Handle::current().block_on(work());
        drop(permit);
        if let Err(status) = &answer {
            tracing::warn!(call, code = ?status.code(), "{}", status.message());
        }
        answer
    });
    thread
        .await
        .map_err(|error| Status::internal(format!("{call} failed: {error}")))?
        .map(Response::new)
}

/// Returns once no call is in progress.
pub async fn finished() {
    drop(CALLS.acquire_many(MAX_CALLS).await);
}

/// Refuses an empty field.
pub fn required<'a>(field: &str, value: &'a str) -> Answer<&'a str> {
    if value.is_empty() {
        Err(missing(field))
    } else {
        Ok(value)
    }
}

pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("the request has no {field}"))
}

/// The status of a failure on the worker.
pub fn internal(failure: cli_host::Failure) -> Status {
    Status::internal(failure.to_string())
}

/// Whether the request that failed may still take effect.
pub fn is_uncertain(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Aborted)
}

/// CSI's sizes and counts are signed.
pub fn signed(value: u64) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

//! A released function that the product no longer calls. It drops the code of a refusal.

use proto_tls::tls::Token;

use crate::control::{JoinError, JoinPlan, Joined, join_cluster};

/// Joins the token's cluster. A storage node fetches the CA's key when it first starts.
///
/// # Errors
/// See [`JoinError`].
pub async fn join(token: &Token, plan: &JoinPlan) -> Result<Joined, JoinError> {
    join_cluster(token, plan)
        .await
        .map_err(|failure| failure.error)
}

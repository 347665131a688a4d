//! The `ApiTokens` gRPC service, and the authentication of the tokens that requests carry.

use node_metadata::state::api_tokens::ApiTokenCommand;
use proto_grpc::pb::api_tokens_server::ApiTokens;
use proto_tls::tls::ApiCredential;
use proto_tls::tls::token_policy::{TokenLayer, token_in};

use super::*;

/// The request's token, if it is a provisioner's.
pub(super) fn provisioner<T>(rpc: &Rpc<T>) -> Option<Arc<ApiToken>> {
    token_in(rpc.extensions()).filter(|token| token.role == ApiRole::Provisioner)
}

impl Services {
    /// The layer that authorises calls with a token.
    pub(crate) fn token_layer(&self) -> TokenLayer {
        let services = self.clone();
        TokenLayer::new(move |credential| {
            let services = services.clone();
            Box::pin(async move { services.authenticate(credential).await })
        })
    }

    async fn authenticate(&self, credential: ApiCredential) -> Result<ApiToken, Status> {
        let view = self.handle()?.shown().borrow().view.clone();
        if let Ok(token) = credential.authenticate(&view, unix_ms()) {
            return Ok(token.clone());
        }
        // This member may not have applied a new token yet, so only a confirmed leader refuses one.
        let status = self.current_status().await?;
        credential
            .authenticate(&status.view, status.now_unix_ms)
            .cloned()
            .map_err(to_status)
    }

    /// Refuses unless the provisioner, if there is one, owns a volume that `is_wanted`.
    pub(super) async fn check_owned(
        &self,
        provisioner: Option<Arc<ApiToken>>,
        is_wanted: impl Fn(&VolumeInfo) -> bool,
        name: impl ToString,
    ) -> Result<(), Status> {
        let Some(token) = provisioner else {
            return Ok(());
        };
        let status = self.current_status().await?;
        let token = confirmed(&token, &status.view)?;
        let is_owned = status
            .view
            .volumes
            .iter()
            .any(|volume| token.sees(volume.id) && is_wanted(volume));
        is_owned
            .then_some(())
            .ok_or_else(|| to_status(Refused::not_found(ObjectKind::Volume, name)))
    }

    pub(super) async fn current_status(&self) -> Result<Box<ClusterStatus>, Status> {
        self.ask_status(Request::Status).await
    }

    /// This member's last known state, which needs no quorum.
    pub(super) async fn stale_status(&self) -> Result<Box<ClusterStatus>, Status> {
        self.ask_status(Request::StaleStatus).await
    }

    /// A status without volumes. Once the leader returns it, it has applied every committed entry.
    pub(super) async fn confirm_leadership(&self) -> Result<Box<ClusterStatus>, Status> {
        self.ask_status(Request::VolumeStatus(String::new())).await
    }

    pub(super) async fn ask_status(&self, request: Request) -> Result<Box<ClusterStatus>, Status> {
        match self.ask(request).await? {
            Reply::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }
}

/// The token as `view` has it. A member that has just become the leader may have authenticated a
/// revoked token.
pub(super) fn confirmed<'a>(
    token: &ApiToken,
    view: &'a ClusterView,
) -> Result<&'a ApiToken, Status> {
    let found = view
        .security
        .api_tokens
        .iter()
        .find(|known| known.hash == token.hash && !known.revoked);
    found.ok_or_else(|| {
        to_status(TokenDenial::Revoked {
            token: token.name.clone(),
        })
    })
}

#[tonic::async_trait]
impl ApiTokens for Services {
    async fn change_api_token(&self, rpc: Rpc<pb::ChangeApiTokenRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let request = proto_cluster::json::from_document("change", &message.change).map_err(bad)?;
        let command = Command::ApiTokens(ApiTokenCommand::Change {
            request,
            unix_ms: unix_ms(),
        });
        self.done(message.request, command).await
    }

    async fn who_am_i(&self, rpc: Rpc<pb::WhoAmIRequest>) -> Answer<pb::WhoAmIReply> {
        let missing = || to_status(TokenDenial::Absent);
        let token = token_in(rpc.extensions()).ok_or_else(missing)?;
        if !rpc.get_ref().stale {
            confirmed(&token, &self.confirm_leadership().await?.view)?;
        }
        let mut view = self.handle()?.shown().borrow().view.clone();
        // The published view may lack a token that has just been applied.
        if confirmed(&token, &view).is_err() {
            view = Arc::new(self.stale_status().await?.view);
        }
        let described = confirmed(&token, &view)?.status(&view, unix_ms());
        Ok(Response::new(pb::WhoAmIReply {
            token: proto_cluster::json::to_document(&described),
        }))
    }
}

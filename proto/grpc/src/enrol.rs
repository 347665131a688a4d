//! The service through which `enable-tls` moves one daemon over. No secret passes through it.

use proto_cluster::cluster::{Malformed, Principal, TlsMode};
use proto_tls::status::to_status;
use proto_tls::tls::{CredentialError, Identity, Tls, unix_ms};
use tonic::{Request, Response, Status};

use crate::pb;
use crate::pb::enrolment_server::{Enrolment, EnrolmentServer};

type Answer = Result<Response<pb::EnrolmentState>, Status>;

/// The `Enrolment` service of one daemon.
#[derive(Clone)]
pub struct Enrol {
    tls: Tls,
    principal: Principal,
}

impl Enrol {
    /// The service of the daemon that is, or is to become, `principal`.
    pub fn server(tls: Tls, principal: Principal) -> EnrolmentServer<Self> {
        EnrolmentServer::new(Self { tls, principal })
    }

    /// Changes the directory on a thread that may block, and reports the resulting state.
    async fn change(
        &self,
        change: impl FnOnce(&Tls) -> Result<(), CredentialError> + Send + 'static,
    ) -> Answer {
        let Self { tls, principal } = self.clone();
        let state = tokio::task::spawn_blocking(move || {
            change(&tls)?;
            let (dir, _lock) = tls.lock_dir()?;
            Ok(pb::EnrolmentState {
                principal: principal.path(),
                mode: tls.mode().into(),
                public_key: dir.public_key()?,
                ca: dir.ca()?.map(|ca| ca.to_vec()).unwrap_or_default(),
                has_ca_key: dir.has_ca_key(),
                unix_ms: unix_ms(),
            })
        });
        let state: Result<_, CredentialError> = state
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(state?))
    }
}

#[tonic::async_trait]
impl Enrolment for Enrol {
    async fn prepare(&self, _: Request<pb::PrepareRequest>) -> Answer {
        self.change(|_| Ok(())).await
    }

    async fn install(&self, request: Request<pb::Certificates>) -> Answer {
        let pb::Certificates { ca, identity } = request.into_inner();
        if Identity::of_certificate(&identity).is_none_or(|named| named.principal != self.principal)
        {
            return Err(to_status(Malformed::Certificate {
                expected: self.principal.clone(),
            }));
        }
        self.change(move |tls| tls.install(&ca, &identity)).await
    }

    async fn raise_mode(&self, request: Request<pb::RaiseModeRequest>) -> Answer {
        let mode = TlsMode::try_from(request.into_inner().mode).map_err(to_status)?;
        self.change(move |tls| tls.raise_mode(mode)).await
    }
}

//! The identity service. It never involves the API, so an outage of md99 does not make Kubernetes
//! restart the driver.

use std::sync::Arc;

use tonic::{Request, Response};

use crate::pb::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use crate::{Answer, pb};

pub struct Identity {
    pub name: String,
}

#[tonic::async_trait]
impl pb::identity_server::Identity for Identity {
    async fn get_plugin_info(
        self: Arc<Self>,
        _: Request<pb::GetPluginInfoRequest>,
    ) -> Answer<Response<pb::GetPluginInfoResponse>> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(pb::GetPluginInfoResponse {
            name: self.name.clone(),
            vendor_version,
        }))
    }

    /// CSI asks for the capabilities of the whole driver, whichever services this process has.
    async fn get_plugin_capabilities(
        self: Arc<Self>,
        _: Request<pb::GetPluginCapabilitiesRequest>,
    ) -> Answer<Response<pb::GetPluginCapabilitiesResponse>> {
        let all = [
            Type::Service(Service {
                r#type: service::Type::ControllerService.into(),
            }),
            Type::Service(Service {
                r#type: service::Type::GroupControllerService.into(),
            }),
            Type::VolumeExpansion(VolumeExpansion {
                r#type: volume_expansion::Type::Online.into(),
            }),
        ];
        let capabilities = all
            .map(|it| pb::PluginCapability { r#type: Some(it) })
            .into();
        Ok(Response::new(pb::GetPluginCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn probe(
        self: Arc<Self>,
        _: Request<pb::ProbeRequest>,
    ) -> Answer<Response<pb::ProbeResponse>> {
        Ok(Response::new(pb::ProbeResponse {
            ready: Some(pb::BoolValue { value: true }),
        }))
    }
}

//! The `Partners` gRPC service.

use node_metadata::state::partners::PartnersCommand;
use node_store::data::presence;
use proto_grpc::pb::partners_server::Partners;

use super::*;

#[tonic::async_trait]
impl Partners for Services {
    async fn take_over(&self, rpc: Rpc<pb::TakeOverRequest>) -> Answer<pb::Done> {
        self.bind_gateway(&rpc, &rpc.get_ref().gateway)?;
        let message = rpc.into_inner();
        let command = PartnersCommand::TakeOver {
            volume: convert::volume_id("volume", &message.volume).map_err(bad)?,
            gateway: gateway_name(message.gateway)?.unwrap_or_default(),
            from: gateway_name(message.from)?.unwrap_or_default(),
            replaces: Epoch(message.replaces),
        };
        self.done(message.request, Command::Partners(command)).await
    }

    async fn step_share(&self, rpc: Rpc<pb::StepShareRequest>) -> Answer<pb::Done> {
        self.bind_session(&rpc, &rpc.get_ref().volume, rpc.get_ref().epoch)?;
        let message = rpc.into_inner();
        let command = PartnersCommand::StepShare {
            volume: convert::volume_id("volume", &message.volume).map_err(bad)?,
            epoch: Epoch(message.epoch),
            step: proto_cluster::json::from_document("step", &message.step).map_err(bad)?,
        };
        self.done(message.request, Command::Partners(command)).await
    }

    async fn last_heard(&self, rpc: Rpc<pb::LastHeardRequest>) -> Answer<pb::LastHeardReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let known = presence::intact_replicas(volume);
        let mut intact = 0;
        for (bit, id) in (0..u64::BITS).zip(&message.replicas) {
            intact |= u64::from(known.contains(&convert::replica_id("replicas", id).map_err(bad)?))
                << bit;
        }
        let silent_ms = presence::silent_ms(volume, &message.gateway);
        Ok(Response::new(pb::LastHeardReply {
            silent_ms,
            intact: Some(intact),
        }))
    }
}

//! The `Library` gRPC service.

use node_metadata::state::LibraryCommand;
use proto_grpc::pb::library_server::Library;

use super::*;

/// Validates a library client's name, because the state machine stores it.
pub(super) fn client_name(name: String) -> Result<String, Status> {
    let (process, host) = name.split_once('@').unwrap_or((&name, ""));
    convert::check_name("client's process", process).map_err(bad)?;
    convert::check_name("client's host", host).map_err(bad)?;
    Ok(name)
}

#[tonic::async_trait]
impl Library for Services {
    async fn claim_volume(&self, rpc: Rpc<pb::ClaimRequest>) -> Answer<pb::Done> {
        let pb::ClaimRequest {
            request,
            volume,
            client,
        } = rpc.into_inner();
        let volume = convert::volume_id("volume", &volume).map_err(bad)?;
        let command = LibraryCommand::Claim {
            volume,
            client: client_name(client)?,
        };
        self.done(request, Command::Library(command)).await
    }

    async fn drop_claim(&self, rpc: Rpc<pb::ClaimRequest>) -> Answer<pb::Done> {
        let pb::ClaimRequest {
            request,
            volume,
            client,
        } = rpc.into_inner();
        let volume = convert::volume_id("volume", &volume).map_err(bad)?;
        let command = LibraryCommand::DropClaim {
            volume,
            client: client_name(client)?,
        };
        self.done(request, Command::Library(command)).await
    }

    async fn set_incomplete(&self, rpc: Rpc<pb::SetIncompleteRequest>) -> Answer<pb::Done> {
        let pb::SetIncompleteRequest {
            request,
            volume,
            epoch,
            incomplete,
        } = rpc.into_inner();
        let volume = convert::volume_id("volume", &volume).map_err(bad)?;
        let command = match epoch {
            Some(epoch) => LibraryCommand::SetIncomplete {
                volume,
                epoch: Epoch(epoch),
                incomplete,
            },
            None if incomplete => {
                return Err(to_status(Malformed::Missing { field: "epoch" }));
            }
            None => LibraryCommand::AcceptIncomplete { volume },
        };
        self.done(request, Command::Library(command)).await
    }
}

//! The `Membership` gRPC service.

use node_metadata::state::membership::MembershipCommand;
use proto_grpc::pb::membership_server::Membership;

use super::*;

impl Services {
    async fn change_membership(
        &self,
        request: Option<pb::RequestId>,
        command: MembershipCommand,
    ) -> Answer<pb::Done> {
        self.done(request, Command::Membership(command)).await
    }
}

/// Validates the name before it is proposed, because the state machine stores refusals that quote
/// it.
fn pool_name(name: String) -> Result<String, Status> {
    convert::check_name("pool name", &name)
        .map(|()| name)
        .map_err(bad)
}

#[tonic::async_trait]
impl Membership for Services {
    async fn add_members(&self, rpc: Rpc<pb::AddMembersRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let applicant = message
            .applicant
            .unwrap_or_default()
            .try_into()
            .map_err(bad)?;
        self.change_membership(message.request, MembershipCommand::Add(applicant))
            .await
    }

    async fn remove_member(&self, rpc: Rpc<pb::RemoveMemberRequest>) -> Answer<pb::Done> {
        let pb::RemoveMemberRequest {
            request,
            node,
            force,
        } = rpc.into_inner();
        self.change_membership(
            request,
            MembershipCommand::Remove {
                node: NodeId(node),
                force,
            },
        )
        .await
    }

    async fn add_pool(&self, rpc: Rpc<pb::AddPoolRequest>) -> Answer<pb::Done> {
        let pb::AddPoolRequest {
            request,
            node,
            name,
            settings,
        } = rpc.into_inner();
        let name = pool_name(name)?;
        let settings = settings.unwrap_or_default().try_into().map_err(bad)?;
        self.change_membership(
            request,
            MembershipCommand::AddPool {
                node: NodeId(node),
                name,
                settings,
            },
        )
        .await
    }

    async fn set_pool_class(&self, rpc: Rpc<pb::SetPoolClassRequest>) -> Answer<pb::Done> {
        let pb::SetPoolClassRequest { request, assigned } = rpc.into_inner();
        let assigned = assigned.unwrap_or_default().try_into().map_err(bad)?;
        self.change_membership(request, MembershipCommand::SetPoolClass(assigned))
            .await
    }

    async fn remove_pool(&self, rpc: Rpc<pb::RemovePoolRequest>) -> Answer<pb::Done> {
        let pb::RemovePoolRequest {
            request,
            node,
            name,
        } = rpc.into_inner();
        let command = MembershipCommand::RemovePool {
            node: NodeId(node),
            name: pool_name(name)?,
        };
        self.change_membership(request, command).await
    }
}

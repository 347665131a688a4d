//! Requests to the `Membership` service.

use proto_grpc::pb::membership_client::MembershipClient;

use super::*;

impl ControlClient {
    /// Sends one request under a new request id, and returns the revision.
    async fn change_membership<F>(
        &self,
        send: impl Fn(MembershipClient<Via>, Option<pb::RequestId>) -> F,
    ) -> Result<u64, ControlError>
    where
        F: Future<Output = Result<tonic::Response<pb::Done>, tonic::Status>>,
    {
        let request = self.new_request().await?;
        let done = self.ask(self.deadline(), |via| {
            send(MembershipClient::new(via), Some(request.into()))
        });
        Ok(self.done(done.await?))
    }

    /// Adds a host's members as learners, and returns a view that includes them (see
    /// [`ClusterView::joined`]).
    ///
    /// # Errors
    /// [`Refusal::AlreadyExists`] for a name that is taken; otherwise see [`ControlError`].
    pub fn add_members(&self, applicant: Applicant) -> Reply<'_, ClusterView> {
        Box::pin(async move {
            self.change_membership(|mut client, request| {
                let message = pb::AddMembersRequest {
                    request,
                    applicant: Some(applicant.clone().into()),
                };
                async move { client.add_members(message).await }
            })
            .await?;
            Ok(self.status(false).await?.view)
        })
    }

    /// Starts to remove a member, and returns the revision. The member leaves the view once it has
    /// no vote.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] for the last storage node, and without `force`, for a node that holds
    /// replicas.
    pub fn remove_member(&self, node: NodeId, force: bool) -> Reply<'_, u64> {
        Box::pin(async move {
            self.change_membership(|mut client, request| async move {
                client
                    .remove_member(pb::RemoveMemberRequest {
                        request,
                        node: node.0,
                        force,
                    })
                    .await
            })
            .await
        })
    }

    /// Makes a node open a pool, and returns the revision. The pool appears in the view when the
    /// node reports it.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] if the name or location is invalid or in use; otherwise see
    /// [`ControlError`].
    pub fn add_pool<'a>(
        &'a self,
        node: NodeId,
        name: &'a str,
        settings: PoolSettings,
    ) -> Reply<'a, u64> {
        Box::pin(async move {
            self.change_membership(|mut client, request| {
                let settings = Some(settings.clone().into());
                let message = pb::AddPoolRequest {
                    request,
                    node: node.0,
                    name: name.into(),
                    settings,
                };
                async move { client.add_pool(message).await }
            })
            .await
        })
    }

    /// Overrides the detected class of a pool, and returns the revision.
    ///
    /// # Errors
    /// [`Refusal::NotFound`] for an unknown pool; otherwise see [`ControlError`].
    #[doc(hidden)]
    pub fn set_pool_class<'a>(
        &'a self,
        node: NodeId,
        pool: &'a str,
        class: proto_cluster::cluster::PoolClass,
    ) -> Reply<'a, u64> {
        Box::pin(async move {
            self.change_membership(|mut client, request| async move {
                let assigned = Some(
                    proto_cluster::cluster::AssignedClass {
                        node,
                        pool: pool.into(),
                        class,
                    }
                    .into(),
                );
                client
                    .set_pool_class(pb::SetPoolClassRequest { request, assigned })
                    .await
            })
            .await
        })
    }

    /// Removes a pool, and returns the revision.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] while the pool holds replicas; otherwise see [`ControlError`].
    pub fn remove_pool<'a>(&'a self, node: NodeId, name: &'a str) -> Reply<'a, u64> {
        Box::pin(async move {
            self.change_membership(|mut client, request| async move {
                client
                    .remove_pool(pb::RemovePoolRequest {
                        request,
                        node: node.0,
                        name: name.into(),
                    })
                    .await
            })
            .await
        })
    }
}

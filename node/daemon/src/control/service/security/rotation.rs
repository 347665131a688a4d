//! The `Rotation` gRPC service, and new certificates for identities that missed a rotation of the
//! CA.

use node_metadata::state::security::RotationCommand;
use proto_cluster::check::BadMessage;
use proto_grpc::pb::rotation_server::Rotation;
use proto_tls::tls::{sha256, unix_ms};

use super::*;

/// Most identities in one request. A host has at most a node, two witnesses, a gateway and an
/// admin.
const MAX_RETURNING: usize = 16;

impl Services {
    async fn rotate(&self, command: RotationCommand) -> Answer<pb::Done> {
        Ok(Response::new(pb::Done {
            revision: self
                .forward_security(SecurityCommand::Rotation(command))
                .await?,
        }))
    }

    /// Returns true if this node has the key of the newest CA that it trusts.
    pub(crate) async fn adopt_own_ca_key(&self) -> Result<bool, Status> {
        self.in_credential_dir(Authority::adopt_own_successor).await
    }

    /// Serves a join call that names existing identities.
    pub(super) async fn readmit(&self, message: &pb::JoinRequest) -> Result<pb::JoinReply, Status> {
        if message.returning.len() > MAX_RETURNING {
            return Err(to_status(Malformed::TooMany {
                field: "identities",
                most: MAX_RETURNING,
            }));
        }
        let mut principals = Vec::<Principal>::new();
        let mut text = String::new();
        for pb::Joiner {
            name, public_key, ..
        } in &message.returning
        {
            principals.push(
                name.parse()
                    .map_err(|why: String| to_status(BadMessage::new("principal", why)))?,
            );
            if !Authority::accepts_key(public_key) {
                return Err(to_status(Malformed::PublicKey { name: name.clone() }));
            }
            text += &format!("returning {name} {}\n", hex::encode(public_key));
        }
        let hash = hex::encode(sha256(&message.secret));
        let key = hex::encode(sha256(text.as_bytes()));
        let command = RotationCommand::Readmit {
            hash,
            unix_ms: unix_ms(),
            key,
            principals: principals.clone(),
        };
        let since = self.rotate(command).await?.into_inner().revision;
        let authority = self.authority().await?;
        let mut certificates = Vec::new();
        for (principal, joiner) in principals.iter().zip(&message.returning) {
            certificates.push(
                authority
                    .issue(principal, since, &joiner.public_key, unix_ms())
                    .map_err(keys_unusable)?,
            );
        }
        Ok(pb::JoinReply {
            ca: authority.certificate().to_vec(),
            certificates,
            view: None,
        })
    }
}

#[tonic::async_trait]
impl Rotation for Services {
    async fn begin_rotation(&self, rpc: Rpc<pb::RotationRequest>) -> Answer<pb::Done> {
        let peer = caller(&rpc);
        self.list_forgotten_admins(&peer, None).await?;
        authenticated(&rpc)?;
        let seen = rpc.into_inner().generation;
        let creator = self.config.id;
        // A follower may not have applied a `finish-upgrade` that has just returned.
        let view = self
            .view_with(|view| view.feature_level >= FeatureLevel::CA_ROTATION)
            .await?;
        view.feature_level
            .check_feature(FeatureLevel::CA_ROTATION, "replacing the CA")
            .map_err(to_status)?;
        let rotation = view.security.rotation.clone().unwrap_or_default();
        if seen > rotation.generation {
            return Err(to_status(NotReady::RotationNotApplied {
                member: self.config.name.clone(),
            }));
        }
        let is_member = |successor: &Successor| view.member(successor.creator).is_some();
        if seen < rotation.generation || rotation.successor.as_ref().is_some_and(is_member) {
            return Ok(Response::new(pb::Done {
                revision: view.revision,
            }));
        }
        let oldest = rotation.oldest_generation;
        let created = self.in_credential_dir(move |dir| {
            let Some(old) = Authority::open(dir.path())?.filter(|old| old.generation() >= oldest)
            else {
                return Ok(None);
            };
            // After `recover-cluster`, the metadata may be older than the CA.
            let generation = seen.max(old.generation()).saturating_add(1);
            Ok(Some(RotationCommand::Begin {
                generation,
                successor: old.create_successor(creator, generation)?,
            }))
        });
        let no_key = || {
            to_status(NotReady::NoCaKey {
                member: self.config.name.clone(),
            })
        };
        self.rotate(created.await?.ok_or_else(no_key)?).await
    }

    async fn confirm_certificate(
        &self,
        rpc: Rpc<pb::ConfirmCertificateRequest>,
    ) -> Answer<pb::Done> {
        let own = authenticated(&rpc)?;
        self.rotate(RotationCommand::Confirm {
            principal: own.principal,
            generation: own.generation,
        })
        .await
    }

    async fn finish_rotation(&self, rpc: Rpc<pb::RotationRequest>) -> Answer<pb::Done> {
        authenticated(&rpc)?;
        self.rotate(RotationCommand::Finish {
            generation: rpc.into_inner().generation,
        })
        .await
    }
}

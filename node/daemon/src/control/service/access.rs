//! The `Access` gRPC service.
//!
//! Only storage nodes hold the key for CHAP secrets, and the leader is often a witness. A command
//! therefore has a node seal the secrets first, and gives the leader only the result.

use std::collections::HashMap;

use node_metadata::state::access::AccessCommand;
use proto_cluster::check::BadMessage;
use proto_grpc::pb::access_server::Access;
use zeroize::Zeroizing;

use super::*;

/// Sealed secrets are padded to a multiple of this many bytes, which hides their length.
const PADDING: usize = 128;

/// Binds sealed secrets to their entry, so that a copy in another volume's list cannot be opened.
fn context(volume: VolumeId, initiator: &str) -> Vec<u8> {
    format!("chap {volume} {initiator}").into_bytes()
}

fn checked_initiator(name: &str) -> Result<String, Status> {
    initiator_name(name).map_err(|why| to_status(BadMessage::new("initiator", why)))
}

/// The initiator's secret, a newline, the mutual secret if there is one, and newlines as padding.
fn encode(secrets: &ChapSecrets) -> Zeroizing<Vec<u8>> {
    let parts = [
        secrets.initiator.expose(),
        "\n",
        secrets.mutual.as_ref().map_or("", ChapSecret::expose),
    ];
    let len = parts
        .iter()
        .map(|part| part.len())
        .sum::<usize>()
        .next_multiple_of(PADDING);
    let mut plain = Zeroizing::new(Vec::with_capacity(len));
    plain.extend(
        parts
            .iter()
            .flat_map(|part| part.bytes())
            .chain(std::iter::repeat(b'\n'))
            .take(len),
    );
    plain
}

fn decode(plain: &[u8]) -> pb::ChapSecrets {
    let mut lines = plain
        .split(|byte| *byte == b'\n')
        .map(|line| String::from_utf8_lossy(line).into_owned());
    pb::ChapSecrets {
        secret: lines.next().unwrap_or_default(),
        mutual_secret: lines.next().unwrap_or_default(),
    }
}

impl Services {
    /// Refuses to restrict a volume whose gateway is known to ignore access lists. If an old
    /// gateway is not known in time, the leader neither opens nor renews its session.
    async fn check_gateways_enforce(&self, volume: VolumeId) -> Result<(), Status> {
        let Reply::Status(status) = self.ask(Request::Status).await? else {
            return Ok(());
        };
        let Some(mut volume) = status.view.volume(volume).cloned() else {
            return Ok(());
        };
        status
            .view
            .feature_level
            .check_feature(FeatureLevel::ACCESS_LISTS, "an access list")
            .map_err(to_status)?;
        volume.access.restricted = true;
        let serving = [volume.export.as_deref(), volume.session.owner()];
        for gateway in status
            .gateways
            .iter()
            .filter(|gateway| serving.contains(&Some(gateway.name.as_str())))
        {
            if let Some(software) = &gateway.software {
                volume
                    .check_gateway(&gateway.name, software)
                    .map_err(to_status)?;
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Access for Services {
    async fn allow_initiator(&self, rpc: Rpc<pb::AllowInitiatorRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let entry = message.entry.unwrap_or_default().try_into().map_err(bad)?;
        self.check_gateways_enforce(volume).await?;
        let command = if message.exclusive {
            AccessCommand::AllowSole { volume, entry }
        } else {
            AccessCommand::Allow { volume, entry }
        };
        self.done(message.request, Command::Access(command)).await
    }

    async fn revoke_initiator(&self, rpc: Rpc<pb::RevokeInitiatorRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let command = AccessCommand::Revoke {
            volume,
            initiator: checked_initiator(&message.initiator)?,
        };
        self.done(message.request, Command::Access(command)).await
    }

    async fn seal_secrets(&self, rpc: Rpc<pb::SealSecretsRequest>) -> Answer<pb::SealSecretsReply> {
        let message = rpc.into_inner();
        let volume = convert::volume_id("volume", &message.volume).map_err(bad)?;
        let secrets = ChapSecrets::try_from(message.secrets.unwrap_or_default()).map_err(bad)?;
        let sealed = self
            .seal(
                &context(volume, &checked_initiator(&message.initiator)?),
                &encode(&secrets),
            )
            .await?;
        Ok(Response::new(pb::SealSecretsReply {
            sealed: hex::encode(sealed),
        }))
    }

    async fn get_secrets(&self, rpc: Rpc<pb::GetSecretsRequest>) -> Answer<pb::GetSecretsReply> {
        self.bind_gateway(&rpc, &rpc.get_ref().gateway)?;
        let message = rpc.into_inner();
        let view = self.handle()?.shown().borrow().view.clone();
        // A node without a leader may not know that a volume has moved to another gateway.
        if view.stale || view.revision < message.revision {
            return Err(to_status(NotReady::StaleMetadata));
        }
        let mut secrets = HashMap::new();
        let mut failure = None;
        for volume in view
            .volumes
            .iter()
            .filter(|volume| volume.is_served_by(&message.gateway))
        {
            for entry in &volume.access.entries {
                let Some(chap) = &entry.chap else { continue };
                let sealed = hex::decode(&chap.sealed).unwrap_or_default();
                // One entry that cannot be opened must not lock out the others.
                match self
                    .unseal(&context(volume.id, &entry.initiator), &sealed)
                    .await
                {
                    Ok(plain) => drop(secrets.insert(chap.sealed.clone(), decode(&plain))),
                    Err(status) => failure = Some(status),
                }
            }
        }
        match failure {
            Some(status) if secrets.is_empty() => Err(status),
            _ => Ok(Response::new(pb::GetSecretsReply { secrets })),
        }
    }
}

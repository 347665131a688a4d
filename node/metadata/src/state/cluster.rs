//! Commands that found the cluster and remove a gateway.

use proto_cluster::cluster::*;

use super::{Answer, Change, Metadata};

impl Metadata {
    pub(super) fn init(
        &mut self,
        definition: ClusterDefinition,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        match self.cluster() {
            Some(ours) if ours != definition.id => {
                return Err(Refusal::OtherCluster {
                    ours,
                    theirs: definition.id,
                }
                .into());
            }
            Some(_) => return Ok(Answer::Done),
            None => {}
        }
        self.cluster = Some((definition.id, definition.name));
        self.members.init(definition.members);
        change.mark();
        Ok(Answer::Done)
    }

    pub(super) fn remove_gateway(
        &mut self,
        name: String,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let serves =
            |v: &&VolumeInfo| v.is_served_by(&name) || v.session.owner() == Some(name.as_str());
        if let Some(volume) = self.volumes.iter().find(serves) {
            return Err(Conflict::GatewayServes {
                gateway: name,
                volume: volume.name.clone(),
            }
            .into());
        }
        let had_certificate = self
            .security
            .revoke_gateway(&name, &self.gateways, self.applied)?;
        if !self.gateways.remove(&name) && !had_certificate {
            return Err(Refused::not_found(ObjectKind::Gateway, name));
        }
        self.volumes.forget_partner(&name);
        self.healing.forget_gateway(&name);
        self.members
            .set_shutting_down(Principal::Gateway(name), false, change);
        change.mark();
        Ok(Answer::Done)
    }
}

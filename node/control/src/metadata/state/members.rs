//! Commands about the cluster itself: its members, pools, gateways and settings.

use std::collections::BTreeMap;

use proto::cluster::*;
use proto::id::*;

use super::{Answer, Change, MAX_GATEWAYS, MAX_POOLS, MAX_SETTINGS, Metadata};

impl Metadata {
    pub(super) fn init(&mut self, definition: ClusterDefinition, change: &mut Change) -> Result<Answer, Refusal> {
        match self.cluster() {
            Some(ours) if ours != definition.id => {
                return Err(Refusal::OtherCluster { ours, theirs: definition.id });
            }
            Some(_) => return Ok(Answer::Done),
            None => {}
        }
        self.cluster = Some((definition.id, definition.name));
        self.members = definition.members.into_iter().map(|member| (member.id, member)).collect();
        change.0 = true;
        Ok(Answer::Done)
    }

    pub(super) fn update_member(
        &mut self,
        node: NodeId,
        control_addr: String,
        data_addr: String,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        let member = self.members.get_mut(&node).ok_or(Refusal::not_found(ObjectKind::Member, node))?;
        change.set(&mut member.control_addr, control_addr);
        change.set(&mut member.data_addr, data_addr);
        Ok(Answer::Done)
    }

    pub(super) fn report_pools(
        &mut self,
        node: NodeId,
        pools: Vec<Pool>,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        let member = self.members.get(&node).ok_or(Refusal::not_found(ObjectKind::Member, node))?;
        if member.role != Role::Node {
            return Err(Refusal::invalid("pools", format!("{} is a witness and has none", member.name)));
        }
        if pools.len() > MAX_POOLS {
            return Err(Refusal::invalid("pools", format!("{} of them, at most {MAX_POOLS} are allowed", pools.len())));
        }
        if let Some(other) = pools.iter().find(|pool| pool.node != node) {
            return Err(Refusal::invalid("pool", format!("{} is reported by another node", other.name)));
        }
        let pools = pools.into_iter().filter(|pool| !self.is_pool_removed(pool));
        let new: BTreeMap<_, _> = pools.map(|pool| ((node, pool.name.clone()), pool)).collect();
        let old: BTreeMap<_, _> = self.pools.extract_if(.., |(of, _), _| *of == node).collect();
        change.0 |= old != new;
        self.pools.extend(new);
        Ok(Answer::Done)
    }

    pub(super) fn register_gateway(&mut self, gateway: GatewayInfo, change: &mut Change) -> Result<Answer, Refusal> {
        if !self.gateways.contains_key(&gateway.name) && self.gateways.len() >= MAX_GATEWAYS {
            return Err(Refusal::invalid("gateway", format!("there are {MAX_GATEWAYS} already")));
        }
        let known = self.gateways.insert(gateway.name.clone(), gateway.clone());
        change.0 |= known != Some(gateway);
        Ok(Answer::Done)
    }

    pub(super) fn remove_gateway(&mut self, name: String, change: &mut Change) -> Result<Answer, Refusal> {
        let serves = |v: &&VolumeInfo| v.is_served_by(&name) || v.session.owner() == Some(name.as_str());
        if let Some(volume) = self.volumes.values().find(serves) {
            return Err(Refusal::invalid("gateway", format!("{name} is to serve volume {}", volume.name)));
        }
        let had_certificate = self.revoke_gateway(&name)?;
        if self.gateways.remove(&name).is_none() && !had_certificate {
            return Err(Refusal::not_found(ObjectKind::Gateway, name));
        }
        // A volume that is not exported still remembers its partner.
        for volume in self.volumes.values_mut() {
            volume.options.failover.partner.take_if(|partner| *partner == name);
        }
        change.0 = true;
        Ok(Answer::Done)
    }

    pub(super) fn change_setting(
        &mut self,
        key: String,
        value: Option<String>,
        change: &mut Change,
    ) -> Result<Answer, Refusal> {
        if !self.settings.contains_key(&key) && self.settings.len() >= MAX_SETTINGS {
            return Err(Refusal::invalid("setting", format!("there are {MAX_SETTINGS} already")));
        }
        let before = match value.clone() {
            Some(value) => self.settings.insert(key, value),
            None => self.settings.remove(&key),
        };
        change.0 |= before != value;
        Ok(Answer::Done)
    }
}

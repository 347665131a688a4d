//! The zones of the members.

use std::collections::BTreeMap;

use proto_base::id::NodeId;

use super::{Member, MembershipView};

impl MembershipView {
    /// The zone of each member that has one: the zone that it has `declared`, or else that of a
    /// member on its host.
    #[doc(hidden)]
    pub fn zones_of<'a>(
        &'a self,
        members: impl IntoIterator<Item = &'a Member>,
        declared: &'a BTreeMap<NodeId, String>,
    ) -> BTreeMap<NodeId, &'a str> {
        let hosts: Vec<(NodeId, &str)> = members
            .into_iter()
            .map(|member| (member.id, self.host_of(member)))
            .collect();
        let by_host: BTreeMap<&str, &'a String> = hosts
            .iter()
            .filter_map(|(id, host)| Some((*host, declared.get(id)?)))
            .collect();
        let mut zones = BTreeMap::new();
        for (id, host) in hosts {
            if let Some(zone) = declared.get(&id).or(by_host.get(host).copied()) {
                zones.insert(id, zone.as_str());
            }
        }
        zones
    }
}

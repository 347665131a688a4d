//! The registered gateways.

use std::collections::BTreeMap;

use proto_cluster::cluster::{GatewayInfo, ObjectKind, OverLimit, Refused};

use super::Change;

/// Most registered gateways. A new name is then refused.
pub const MAX_GATEWAYS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gateways {
    by_name: BTreeMap<String, GatewayInfo>,
}

impl Gateways {
    pub(crate) fn restore(stored: Vec<GatewayInfo>) -> Self {
        Self {
            by_name: stored
                .into_iter()
                .map(|gateway| (gateway.name.clone(), gateway))
                .collect(),
        }
    }

    pub(crate) fn by_name(&self) -> &BTreeMap<String, GatewayInfo> {
        &self.by_name
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    /// Refuses the first of these names that is not registered.
    pub(crate) fn require<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), Refused> {
        match names.into_iter().find(|name| !self.contains(name)) {
            Some(unknown) => Err(Refused::not_found(ObjectKind::Gateway, unknown)),
            None => Ok(()),
        }
    }

    pub(crate) fn register(
        &mut self,
        gateway: GatewayInfo,
        change: &mut Change,
    ) -> Result<(), Refused> {
        if !self.by_name.contains_key(&gateway.name) && self.by_name.len() >= MAX_GATEWAYS {
            return Err(OverLimit::Gateways { most: MAX_GATEWAYS }.into());
        }
        let known = self.by_name.insert(gateway.name.clone(), gateway.clone());
        change.mark_if(known != Some(gateway));
        Ok(())
    }

    /// Returns whether the gateway was registered.
    pub(crate) fn remove(&mut self, name: &str) -> bool {
        self.by_name.remove(name).is_some()
    }
}

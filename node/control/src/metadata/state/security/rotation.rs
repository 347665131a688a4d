//! Replaces the CA: which generations are accepted, and which identities still lack a certificate from the newest one.

use super::*;

/// A step of a rotation. Repeating one changes nothing.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationCommand {
    /// Adds a CA, unless a rotation runs that can still finish.
    Begin { generation: u32, successor: Successor },
    /// The identity has used a certificate of this generation.
    Confirm { principal: Principal, generation: u32 },
    /// Refuses older generations from now on, and revokes every join token.
    Finish { generation: u32 },
    /// Uses a token to allow new certificates for identities that missed a rotation.
    Readmit {
        /// SHA-256 of the token's secret, in hexadecimal.
        hash: String,
        unix_ms: u64,
        /// A hash of the principals and their public keys.
        key: String,
        principals: Vec<Principal>,
    },
}

impl RotationCommand {
    /// What the event log says about the step.
    pub(crate) fn audit_words(&self) -> Option<String> {
        match self {
            Self::Begin { generation, .. } => Some(format!("created CA generation {generation}")),
            Self::Confirm { .. } => None,
            Self::Finish { generation } => Some(format!("dropped the CAs before generation {generation}")),
            Self::Readmit { principals, .. } => {
                let names: Vec<_> = principals.iter().map(Principal::to_string).collect();
                Some(format!("readmitted {}", names.join(", ")))
            }
        }
    }
}

impl Metadata {
    pub(super) fn apply_rotation(&mut self, command: RotationCommand) -> Result<(), Refusal> {
        let mut rotation = self.rotation_view().unwrap_or_default();
        match command {
            RotationCommand::Begin { generation, successor } => {
                if generation <= rotation.generation || (rotation.is_running() && !self.key_is_lost(&rotation)) {
                    return Ok(());
                }
                let pending = self.identities().into_iter().collect();
                rotation = CaRotation { generation, successor: Some(successor), pending, ..rotation };
            }
            RotationCommand::Confirm { principal, generation } if generation >= rotation.generation => {
                rotation.pending.retain(|pending| *pending != principal);
            }
            RotationCommand::Finish { generation } if generation == rotation.generation && rotation.is_running() => {
                self.check_ready_to_finish(&rotation)?;
                (rotation.oldest_generation, rotation.successor) = (generation, None);
                // The holder of the old CA's key may have created tokens.
                self.security.tokens.values_mut().for_each(|token| token.info.revoked = true);
            }
            RotationCommand::Readmit { hash, unix_ms, key, principals } => {
                self.readmit(&rotation, hash, unix_ms, key, &principals)?;
            }
            RotationCommand::Confirm { .. } | RotationCommand::Finish { .. } => {}
        }
        self.security.rotation = Some(rotation).filter(|rotation| rotation.generation > 0);
        Ok(())
    }

    /// The last rotation, without the identities that were removed since.
    pub(super) fn rotation_view(&self) -> Option<CaRotation> {
        let (mut rotation, identities) = (self.security.rotation.clone()?, self.identities());
        rotation.pending.retain(|pending| identities.contains(pending));
        Some(rotation)
    }

    fn identities(&self) -> BTreeSet<Principal> {
        let gateways = self.gateways.keys().cloned().map(Principal::Gateway);
        self.members
            .values()
            .map(Principal::from)
            .chain(gateways)
            .chain(self.security.holders.iter().cloned())
            .collect()
    }

    fn has_confirmed_node(&self, rotation: &CaRotation) -> bool {
        self.members.values().any(|member| member.role == Role::Node && !rotation.pending.contains(&member.into()))
    }

    /// Whether the node that made the new key was removed before another node had confirmed.
    fn key_is_lost(&self, rotation: &CaRotation) -> bool {
        let creator = rotation.successor.as_ref().and_then(|successor| self.members.get(&successor.creator));
        creator.is_none() && !self.has_confirmed_node(rotation)
    }

    /// The identities that remain must have a quorum and the CA's key.
    fn check_ready_to_finish(&self, rotation: &CaRotation) -> Result<(), Refusal> {
        let has_confirmed = |id: &&NodeId| rotation.pending.iter().all(|pending| pending.member_id() != Some(**id));
        let is_quorum = |voters: &[NodeId]| 2 * voters.iter().filter(has_confirmed).count() > voters.len();
        let (voters, outgoing) = (&self.membership.voters, &self.membership.outgoing);
        let everyone: Vec<NodeId> = self.members.keys().copied().collect();
        let voters = if voters.is_empty() { &everyone } else { voters };
        let missing = if !is_quorum(voters) || !(outgoing.is_empty() || is_quorum(outgoing)) {
            "a majority of the voters"
        } else if !self.has_confirmed_node(rotation) {
            "a storage node"
        } else {
            return Ok(());
        };
        Err(Refusal::invalid("CA", format!("{missing} must have switched to the new CA before the old one is dropped")))
    }

    fn readmit(
        &mut self,
        rotation: &CaRotation,
        token_hash: String,
        unix_ms: u64,
        key: String,
        principals: &[Principal],
    ) -> Result<(), Refusal> {
        if let Some(other) = principals.iter().find(|principal| !rotation.pending.contains(principal)) {
            let why = "it was removed, or has a certificate from the newest CA; `cluster status` names the identities \
                       that missed a rotation";
            return Err(Refusal::invalid(other, why));
        }
        let is_revoked = self.security.tokens.values().any(|token| token.hash == token_hash && token.info.revoked);
        if !is_revoked && self.security.joins.iter().any(|join| join.key == key && join.token_hash == token_hash) {
            return Ok(());
        }
        let token = self.security.usable_token(&token_hash, unix_ms)?;
        for principal in principals {
            let (is_allowed, options) = match principal {
                Principal::Node(_) => (token.role == TokenRole::Node, ""),
                Principal::Witness(_) => (token.role == TokenRole::Client && token.vote, " --role client"),
                Principal::Gateway(_) => (token.role == TokenRole::Client, " --role client"),
                Principal::Admin(_) => (token.admin, " --admin"),
            };
            if !is_allowed {
                let why = format!("it does not admit {principal}; get one with `cluster create-token{options}`");
                return Err(Refusal::invalid("token", why));
            }
        }
        let (token, state) = (token.id.clone(), &mut self.security);
        state.tokens.entry(token).and_modify(|token| token.info.uses_left -= 1);
        if state.joins.len() >= MAX_JOINS {
            state.joins.pop_front();
        }
        let record = JoinRecord { key, token_hash, admin_key: None, members: Vec::new(), revision: self.applied };
        state.joins.push_back(record);
        Ok(())
    }

    /// Checks the rotation of a decoded snapshot.
    pub(super) fn check_rotation(&self) -> Result<(), String> {
        let Some(rotation) = &self.security.rotation else { return Ok(()) };
        if self.feature_level < FeatureLevel::CA_ROTATION || rotation.oldest_generation > rotation.generation {
            return Err("invalid rotation of the CA".into());
        }
        rotation.pending.iter().try_for_each(|principal| principal.path().parse::<Principal>().map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Command;
    use crate::metadata::state::tests::Bench;

    fn begin(generation: u32, creator: u64) -> RotationCommand {
        RotationCommand::Begin { generation, successor: Successor { creator: NodeId(creator), ..Successor::default() } }
    }

    fn machine() -> Metadata {
        let mut bench = Bench::ready();
        assert!(bench.machine.admit(&Command::Security(SecurityCommand::Rotation(begin(1, 1)))).is_err());
        bench.ok(Command::RaiseFeatureLevel { level: FeatureLevel::CA_ROTATION });
        bench.machine
    }

    #[test]
    fn rotation_finishes_only_with_a_quorum_on_the_new_ca() {
        let mut machine = machine();
        machine.apply_rotation(begin(1, 1)).unwrap();
        let members: Vec<Principal> = machine.members.values().map(Principal::from).collect();
        for principal in members[..=members.len() / 2].iter().cloned() {
            machine.apply_rotation(RotationCommand::Confirm { principal: principal.clone(), generation: 0 }).unwrap();
            assert!(machine.rotation_view().unwrap().pending.contains(&principal));
            assert!(machine.apply_rotation(RotationCommand::Finish { generation: 1 }).is_err());
            machine.apply_rotation(RotationCommand::Confirm { principal, generation: 1 }).unwrap();
        }
        machine.apply_rotation(RotationCommand::Finish { generation: 1 }).unwrap();
        assert_eq!(machine.rotation_view().unwrap().oldest_generation, 1);
        assert_eq!(Metadata::decode(&machine.encode()).unwrap().security, machine.security);
    }

    #[test]
    fn rotation_starts_over_only_if_the_new_key_is_lost() {
        for (creator, generation) in [(1, 1), (99, 2)] {
            let mut machine = machine();
            machine.apply_rotation(begin(1, creator)).unwrap();
            machine.apply_rotation(begin(2, 2)).unwrap();
            assert_eq!(machine.rotation_view().unwrap().generation, generation);
        }
    }
}

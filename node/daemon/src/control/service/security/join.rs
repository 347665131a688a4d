//! The join call: checks a token, adds the host's identities through raft, and signs their
//! certificates.

use node_metadata::state::membership::MembershipCommand;

use proto_tls::tls::{Dial, Expect, Pending, sha256};

use super::*;

/// How long this node's view may lag behind a token's creation or a join.
const CATCH_UP: Duration = Duration::from_secs(2);
/// A token that is no longer usable may still repeat its join, which only raft can tell. Such calls
/// take turns of this length, so that they cannot flood the log.
const SPENT_TOKEN_TURN: Duration = Duration::from_millis(200);
static SPENT_TOKENS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
/// Most witnesses that a host may offer.
const MAX_WITNESSES: usize = 2;
/// Timeouts of the handshake that shows whether a node still runs.
const PROBE: Dial = Dial::new(Duration::from_secs(1), Duration::from_secs(2));
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

impl Services {
    pub(super) async fn admit_host(
        &self,
        mut message: pb::JoinRequest,
    ) -> Result<pb::JoinReply, Status> {
        self.authority().await?;
        let hash = sha256(&message.secret);
        let token = self.find_token(&TokenRecord::id_of(&hash)).await?;
        if token.obstacle(unix_ms()).is_some() {
            let _turn = SPENT_TOKENS.lock().await;
            tokio::time::sleep(SPENT_TOKEN_TURN).await;
        }
        self.check_clock("this host", message.unix_ms)?;
        if !message.returning.is_empty() {
            return self.readmit(&message).await;
        }
        let needed = self.local_view()?.feature_level;
        let software = convert::sender_software(message.software.take());
        if software.level < needed {
            return Err(to_status(TooOld::JoiningHost { needed, software }));
        }
        // A host asks for everything that it could use, and gets what the token grants.
        message.admin.take_if(|_| !token.admin);
        message
            .witnesses
            .truncate(if token.vote { MAX_WITNESSES } else { 0 });

        let nodes = message.node.iter().map(|node| (Role::Node, node));
        let members: Vec<_> = nodes
            .chain(
                message
                    .witnesses
                    .iter()
                    .map(|witness| (Role::Witness, witness)),
            )
            .collect();
        let admin_key = fingerprint(&[&[], &[], &[], message.admin.as_slice()])?;
        let key = if members.is_empty() && message.gateway.is_none() {
            admin_key.clone()
        } else {
            fingerprint(&[
                message.node.as_slice(),
                &message.witnesses,
                message.gateway.as_slice(),
            ])?
        };
        let new_member = |(role, joiner): &(Role, &pb::Joiner)| NewMember {
            name: joiner.name.clone(),
            role: *role,
            control_addr: joiner.control_addr.clone(),
            data_addr: joiner.data_addr.clone(),
        };
        let host = filled(message.host.clone());
        let command = SecurityCommand::Join {
            hash: hex::encode(hash),
            unix_ms: unix_ms(),
            applicant: Applicant {
                key: key.clone(),
                host,
                members: members.iter().map(new_member).collect(),
            },
            gateway: message.gateway.as_ref().map(|gateway| gateway.name.clone()),
            admin: message
                .admin
                .as_ref()
                .map(|admin| (admin.name.clone(), admin_key)),
        };
        let former = NodeId(message.former_node);
        let since = if former.0 != 0 && self.needs_adoption(former, &key).await? {
            self.forward(Command::Membership(MembershipCommand::Adopt {
                former,
                join: Box::new(command),
            }))
            .await?
        } else {
            self.forward_security(command).await?
        };
        let view = self.view_with(|view| view.revision >= since).await?;
        if view.revision < since {
            return Err(to_status(NotReady::JoinNotApplied {
                member: self.config.name.clone(),
            }));
        }

        // A rotation of the CA may have begun before the join was committed.
        let authority = self.authority().await?;
        let added = view.joined(&key);
        let members = members.iter().filter_map(|(_, joiner)| {
            Some((
                Principal::from(*added.iter().find(|member| member.name == joiner.name)?),
                *joiner,
            ))
        });
        let gateway = message
            .gateway
            .iter()
            .map(|joiner| (Principal::Gateway(joiner.name.clone()), joiner));
        let admin = message
            .admin
            .iter()
            .map(|joiner| (Principal::Admin(joiner.name.clone()), joiner));
        let mut certificates = Vec::new();
        for (principal, joiner) in members.chain(gateway).chain(admin) {
            tracing::info!(token = %token.id, %principal, "joined");
            certificates.push(
                authority
                    .issue(&principal, since, &joiner.public_key, unix_ms())
                    .map_err(keys_unusable)?,
            );
        }
        Ok(pb::JoinReply {
            ca: authority.certificate().to_vec(),
            certificates,
            view: Some((*view).clone().into()),
        })
    }

    /// Whether the cluster has anything to give to a host with the pools of `former`. Refuses if
    /// that node still runs, because the pools are then shared with it, or are copies.
    async fn needs_adoption(&self, former: NodeId, key: &str) -> Result<bool, Status> {
        let view = self.local_view()?;
        if !view.joined(key).is_empty() {
            return Ok(false);
        }
        let member = if view.membership.leaving.contains(&former) {
            None
        } else {
            view.member(former)
        };
        if let Some(Member {
            name, control_addr, ..
        }) = member
        {
            let handshake = self
                .tls()
                .connect_channel(control_addr, Expect::Node(former), &PROBE);
            if tokio::time::timeout(PROBE_TIMEOUT, handshake)
                .await
                .is_ok_and(|connected| connected.is_ok())
            {
                return Err(to_status(MemberRefusal::PoolOfRunningNode {
                    node: name.clone(),
                    control_addr: control_addr.clone(),
                }));
            }
        }
        if view.feature_level >= FeatureLevel::POOL_ADOPTION {
            return Ok(true);
        }
        if view.is_removed(former) && view.volumes_needing(former).is_empty() {
            return Ok(false);
        }
        let member = member.map(|member| member.name.clone());
        Err(to_status(TooOld::ForAdoption { member }))
    }

    /// Looks the token up locally, so that a caller without one cannot add to the raft log.
    async fn find_token(&self, id: &str) -> Result<TokenInfo, Status> {
        let find = |view: &ClusterView| {
            view.security
                .tokens
                .iter()
                .find(|token| token.id == id)
                .cloned()
        };
        let view = self.view_with(|view| find(view).is_some()).await?;
        let is_starting = self
            .tls()
            .dir()
            .is_some_and(|dir| !Pending::list(dir.path()).is_empty());
        match find(&view) {
            Some(token) => Ok(token),
            None if view.stale || is_starting => Err(to_status(NotReady::NoKnownLeader {
                member: self.config.name.clone(),
            })),
            None => Err(to_status(JoinTokenFault::Unknown)),
        }
    }

    /// The local view, after waiting briefly for it to meet `condition`.
    pub(crate) async fn view_with(
        &self,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Result<Arc<ClusterView>, Status> {
        let mut shown = self.handle()?.shown();
        drop(tokio::time::timeout(CATCH_UP, shown.wait_for(|shown| condition(&shown.view))).await);
        self.local_view()
    }
}

/// Validates the joiners, and hashes their roles, names and keys. A repeated join has the same
/// hash.
fn fingerprint(by_role: &[&[pb::Joiner]]) -> Result<String, Status> {
    let mut text = String::new();
    for (group, joiners) in by_role.iter().enumerate() {
        for joiner in *joiners {
            convert::check_name("name", &joiner.name).map_err(bad)?;
            if !Authority::accepts_key(&joiner.public_key) {
                return Err(to_status(Malformed::PublicKey {
                    name: joiner.name.clone(),
                }));
            }
            if [&joiner.control_addr, &joiner.data_addr]
                .iter()
                .any(|addr| addr.len() > convert::MAX_TEXT)
            {
                return Err(to_status(Malformed::Address {
                    most_bytes: convert::MAX_TEXT,
                }));
            }
            text += &format!(
                "{group} {} {}\n",
                joiner.name,
                hex::encode(&joiner.public_key)
            );
        }
    }
    Ok(hex::encode(sha256(text.as_bytes())))
}

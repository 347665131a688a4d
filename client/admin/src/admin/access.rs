//! Changes a volume's access list, and lists and ends its initiators' sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use proto_grpc::pb::{DisconnectInitiatorRequest, InitiatorSession, InitiatorSessions};

use super::error::require_level;
use super::gateways::{NoAnswer, is_gone};
use super::state::{self, may_be_up};
use super::{Admin, Error, ErrorKind, Operation, Result};

/// Timeout for a gateway to enforce a change. It exceeds the time after which a dead gateway counts
/// as down.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(15);

/// A request to add an entry to an access list, or to replace the entry of its name.
#[derive(Clone)]
pub struct AllowInitiator {
    pub volume: String,
    pub initiator: String,
    /// Empty admits any address.
    pub networks: Vec<IpNet>,
    pub read_only: bool,
    pub chap: Option<Chap>,
}

impl AllowInitiator {
    /// The entry without its credentials. It needs no cluster, and fails if the request is
    /// malformed.
    pub fn entry(&self) -> Result<AccessEntry> {
        let initiator = self.initiator.clone();
        let networks = self.networks.clone();
        let entry = AccessEntry {
            initiator,
            networks,
            read_only: self.read_only,
            chap: None,
        };
        entry.check().map_err(|why| ErrorKind::Usage.error(why))?;
        Ok(entry)
    }

    /// A name or a secret of the other protocol could never admit a host.
    fn check_protocol(&self, protocol: Protocol) -> Result {
        let invalid = |why: String| {
            ErrorKind::Invalid.error(format!(
                "volume {} uses {}, but {why}",
                self.volume,
                protocol.title()
            ))
        };
        if self.initiator != ANY_INITIATOR && Protocol::of_name(&self.initiator) != protocol {
            let (kind, file) = match protocol {
                Protocol::Iscsi => ("an iSCSI name", "/etc/iscsi/initiatorname.iscsi"),
                Protocol::Nvme => ("a host NQN", "/etc/nvme/hostnqn"),
            };
            return Err(invalid(format!("{} is not {kind}", self.initiator))
                .next(format!("on Linux, the name is in {file}")));
        }
        if protocol != Protocol::Nvme {
            return Ok(());
        }
        let Some(chap) = self.chap.as_ref() else {
            return Ok(());
        };
        let controller = chap.target.as_ref().map(|target| target.secret.clone());
        Chap::dhchap(chap.initiator.secret.clone(), controller)
            .map(drop)
            .map_err(invalid)
    }
}

/// How an entry is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    Shared,
    /// Refused if the list has an entry of another name.
    Exclusive,
    /// Shared, with credentials that a command has generated.
    Generated,
}

/// A gateway that could carry an initiator's commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Enforcer {
    /// It has lost the export, but serves the volume until it closes its session or a newer session
    /// fences it.
    FormerOwner,
    Owner,
    Partner,
}

impl Enforcer {
    fn of(self, volume: &VolumeInfo) -> Option<&str> {
        let export = volume.export.as_deref();
        match self {
            Self::FormerOwner => volume
                .session
                .owner()
                .filter(|it| Some(*it) != export && !volume.is_in_maintenance()),
            Self::Owner => export,
            Self::Partner => volume.partner(),
        }
    }
}

/// An access list's change, which the volume's gateways enforce.
#[derive(Clone, Debug)]
pub struct AccessChange {
    pub before: VolumeAccess,
    pub after: VolumeAccess,
    /// The sessions that remain.
    pub sessions: Vec<InitiatorSession>,
    /// The volume's owner, if it is a remote gateway. Such a gateway ignores access lists.
    pub remote_owner: Option<String>,
}

/// One initiator's session.
#[derive(Clone, Debug)]
pub struct ListedSession {
    pub volume: String,
    pub gateway: String,
    pub session: InitiatorSession,
}

/// The sessions of the gateways that answered.
#[derive(Clone, Debug, Default)]
pub struct SessionList {
    /// There is no quorum, so the list may miss gateways.
    pub stale: bool,
    /// Sorted by volume and initiator.
    pub sessions: Vec<ListedSession>,
    /// The gateways that are down, and so have no session.
    pub down: Vec<String>,
    /// Why the list may be incomplete.
    pub incomplete: Option<Error>,
}

impl Admin {
    /// Stores an entry. From then on, only listed initiators can log in.
    pub fn allow_initiator(&self, request: AllowInitiator) -> Operation<'_, AccessChange> {
        Box::pin(self.grant(request, Grant::Shared))
    }

    /// Like [`Self::allow_initiator`], but fails with [`ErrorKind::InUse`] if the list has another
    /// entry. Of concurrent requests for different initiators, at most one succeeds.
    pub fn allow_sole_initiator(&self, request: AllowInitiator) -> Operation<'_, AccessChange> {
        Box::pin(self.grant(request, Grant::Exclusive))
    }

    async fn grant(&self, request: AllowInitiator, grant: Grant) -> Result<AccessChange> {
        let entry = request.entry()?;
        let status = self.volume_status(&request.volume).await?;
        let volume = state::volume(&status, &request.volume)?;
        require_level(&status.view, FeatureLevel::ACCESS_LISTS, "an access list")?;
        if grant == Grant::Exclusive {
            require_level(
                &status.view,
                FeatureLevel::EXCLUSIVE_ACCESS,
                "an exclusive grant",
            )?;
        }
        super::shares::check_not_share(volume)?;
        request.check_protocol(volume.protocol())?;
        let revision = self
            .store_entry(volume, entry, request.chap.as_ref(), grant)
            .await?;
        self.enforced_change(volume, revision).await
    }

    /// Allows `initiator` on a restricted volume, with generated credentials for mutual CHAP or
    /// DH-HMAC-CHAP. An existing entry keeps its other terms. Returns `None`, and changes nothing,
    /// if the volume admits any initiator.
    pub fn admit_initiator<'a>(
        &'a self,
        volume: &'a VolumeInfo,
        initiator: &'a str,
    ) -> Operation<'a, Option<Chap>> {
        Box::pin(async move {
            super::shares::check_not_share(volume)?;
            if !volume.access.restricted {
                return Ok(None);
            }
            // The user names are unique, so that they tell which credentials a host has.
            let id = uuid::Uuid::new_v4().simple().to_string();
            let generate = match volume.protocol() {
                Protocol::Iscsi => ChapSecret::generate,
                Protocol::Nvme => ChapSecret::generate_dhchap,
            };
            let identity = |side| ChapIdentity {
                user: format!("md99-{side}-{}", &id[..12]),
                secret: generate(),
            };
            let chap = Chap {
                initiator: identity("initiator"),
                target: Some(identity("target")),
            };
            let new = || AccessEntry {
                initiator: initiator.to_owned(),
                ..AccessEntry::default()
            };
            let entry = volume.access.entry(initiator).cloned().unwrap_or_else(new);
            let revision = self
                .store_entry(volume, entry, Some(&chap), Grant::Generated)
                .await?;
            // This host may reach only the gateway's portal. The caller's login shows whether the
            // entry is in force.
            let _ = self.enforced_sessions(&volume.name, revision).await;
            Ok(Some(chap))
        })
    }

    /// Removes an entry, and returns once the initiator's sessions have ended.
    pub fn revoke_initiator<'a>(
        &'a self,
        name: &'a str,
        initiator: &'a str,
    ) -> Operation<'a, AccessChange> {
        Box::pin(async move {
            let volume = self.volume(name).await?;
            if !volume.access.restricted {
                return Err(ErrorKind::WrongState
                    .error(format!(
                        "volume {name} has no access list, so it admits any initiator"
                    ))
                    .step(NextStep::AllowInitiator {
                        volume: name.into(),
                    }));
            }
            if volume.access.entry(initiator).is_none() {
                return Err(ErrorKind::NotFound
                    .error(format!(
                        "{initiator} is not on the access list of volume {name}"
                    ))
                    .step(NextStep::list_of(Objects::Initiators, name)));
            }
            // This comes first, so that a repeated request finds the migration again.
            self.cancel_migration(&volume, initiator).await;
            let revoked = self.control.revoke_initiator(volume.id, initiator).await;
            let revision = revoked
                .map_err(|error| Error::control(&format!("revoking {initiator}"), &error))?;
            self.enforced_change(&volume, revision).await
        })
    }

    /// The sessions of one volume, or of all.
    pub fn list_sessions<'a>(&'a self, volume: Option<&'a str>) -> Operation<'a, SessionList> {
        Box::pin(async move {
            let status = self.status_or_stale().await?;
            let view = &status.view;
            let volumes: Vec<&VolumeInfo> = match volume {
                Some(name) => vec![state::volume(&status, name)?],
                None => view
                    .volumes
                    .iter()
                    .filter(|volume| volume.session.owner().is_some())
                    .collect(),
            };
            let gateways: Vec<&GatewayInfo> = view
                .gateways
                .iter()
                .filter(|it| volumes.iter().any(|volume| volume.is_served_by(&it.name)))
                .collect();
            let asked: Vec<_> = gateways
                .iter()
                .map(|gateway| self.ask_sessions(gateway, None))
                .collect();
            let replies = join_all(asked).await;
            let mut list = SessionList {
                stale: status.stale,
                ..SessionList::default()
            };
            let mut errors = Vec::new();
            let by_target: BTreeMap<String, &VolumeInfo> = volumes
                .iter()
                .map(|it| (view.target_name(it), *it))
                .collect();
            for (gateway, reply) in gateways.into_iter().zip(replies) {
                match reply {
                    Ok(reply) => {
                        list.sessions
                            .extend(reply.sessions.into_iter().filter_map(|session| {
                                let volume = by_target.get(&session.target)?;
                                Some(ListedSession {
                                    volume: volume.name.clone(),
                                    gateway: gateway.name.clone(),
                                    session,
                                })
                            }))
                    }
                    Err(_) if !status.stale && !may_be_up(&status, &gateway.name) => {
                        list.down.push(gateway.name.clone());
                    }
                    Err(unanswered) => errors.push(unanswered.error(gateway)),
                }
            }
            list.sessions.sort_by(|a, b| {
                (&a.volume, &a.session.initiator).cmp(&(&b.volume, &b.session.initiator))
            });
            list.incomplete = incomplete(&errors);
            Ok(list)
        })
    }

    /// Ends an initiator's sessions, and returns them once they have no command in flight. It may
    /// log in again.
    pub fn disconnect_initiator<'a>(
        &'a self,
        name: &'a str,
        initiator: &'a str,
    ) -> Operation<'a, Vec<InitiatorSession>> {
        Box::pin(async move {
            self.require_role(ApiRole::Provisioner, "disconnect an initiator")
                .await?;
            let status = self.status().await?;
            let initiator = initiator.to_lowercase();
            let volume = state::volume(&status, name)?;
            let asked = volume
                .gateways()
                .filter(|it| volume.partner() != Some(it) || may_be_up(&status, it));
            let asked = asked.filter(|it| !is_gone(&status, it));
            let asked: Vec<&GatewayInfo> = asked.filter_map(|it| status.view.gateway(it)).collect();
            let request = DisconnectInitiatorRequest {
                target: status.view.target_name(volume),
                initiator: initiator.clone(),
            };
            let mut ended = Vec::new();
            for gateway in asked {
                let reply = self.ask_sessions(gateway, Some(request.clone())).await;
                ended.extend(
                    reply
                        .map_err(|unanswered| unanswered.error(gateway))?
                        .sessions,
                );
            }
            if ended.is_empty() {
                return Err(ErrorKind::NotFound
                    .error(format!("{initiator} is not logged in to volume {name}"))
                    .step(NextStep::list_of(Objects::Sessions, name)));
            }
            // The sessions have ended even if the cluster cannot list that.
            let _ = self
                .control
                .note_command(
                    name,
                    &format!("disconnected {initiator} from volume {name}"),
                )
                .await;
            self.enforced_sessions(name, 0).await?;
            Ok(ended)
        })
    }

    /// Waits until the volume's gateways enforce the access list of `revision`, and the sessions
    /// that they have ended have no command in flight. Returns the remaining sessions. A gateway
    /// that is stopped has none, and reads the list when it starts. A gateway that stays silent
    /// until its lease has ended is fenced at the replicas.
    pub fn enforced_sessions<'a>(
        &'a self,
        name: &'a str,
        revision: u64,
    ) -> Operation<'a, Vec<InitiatorSession>> {
        Box::pin(async move {
            self.enforced_by(Enforcer::FormerOwner, name, revision)
                .await?;
            let mut sessions = self.enforced_by(Enforcer::Owner, name, revision).await?;
            sessions.extend(self.enforced_by(Enforcer::Partner, name, revision).await?);
            Ok(sessions)
        })
    }

    async fn enforced_by(
        &self,
        role: Enforcer,
        name: &str,
        revision: u64,
    ) -> Result<Vec<InitiatorSession>> {
        let is_partner = role == Enforcer::Partner;
        let mut poller = self.volume_poller(name);
        loop {
            let status = poller.status().await?;
            let volume = state::volume(&status, name)?;
            let gateway = role.of(volume);
            let Some(gateway) = gateway.and_then(|gateway| status.view.gateway(gateway)) else {
                return Ok(Vec::new());
            };
            let target = status.view.target_name(volume);
            let gateway_name = &gateway.name;
            let mut unfenced = String::new();
            if is_gone(&status, gateway_name) {
                match self.fence_gateway(&status, volume, gateway).await {
                    Ok(()) => return Ok(Vec::new()),
                    Err(error) => unfenced = format!("; {}", error.message),
                }
            }
            let why = match self.ask_sessions(gateway, None).await {
                Ok(reply) if reply.revision < revision => {
                    format!("{gateway_name} has not received the change")
                }
                Ok(reply) if reply.awaiting_secrets.contains(&target) => {
                    format!("{gateway_name} still lacks a CHAP secret")
                }
                Ok(InitiatorSessions { mut sessions, .. }) => {
                    sessions.retain(|session| session.target == target);
                    match sessions.iter().find(|session| session.ending) {
                        Some(ending) => format!(
                            "{} is disconnected, but has commands in flight",
                            ending.initiator
                        ),
                        None => return Ok(sessions),
                    }
                }
                Err(unanswered) if unanswered.cause == NoAnswer::Denied => {
                    return Err(unanswered.error(gateway));
                }
                // The owner enforces the list on forwarded commands too, so a partner that is cut
                // off cannot evade it.
                Err(it)
                    if (it.cause == NoAnswer::Stopped || is_partner)
                        && !may_be_up(&status, gateway_name) =>
                {
                    return Ok(Vec::new());
                }
                Err(unanswered) => unanswered.error(gateway).message,
            };
            if poller.waited() >= ENFORCE_TIMEOUT {
                return Err(ErrorKind::TimedOut
                    .error(format!(
                        "the change to volume {name} is accepted, but not confirmed: \
                         {why}{unfenced}"
                    ))
                    .step(NextStep::list_of(Objects::Sessions, name)));
            }
        }
    }

    async fn enforced_change(&self, before: &VolumeInfo, revision: u64) -> Result<AccessChange> {
        let sessions = self.enforced_sessions(&before.name, revision).await?;
        let status = self.volume_status(&before.name).await?;
        let after = state::volume(&status, &before.name)?;
        let remote_owner = after
            .export
            .clone()
            .filter(|owner| status.view.is_remote(owner));
        Ok(AccessChange {
            before: before.access.clone(),
            after: after.access.clone(),
            sessions,
            remote_owner,
        })
    }

    /// Stores an entry with these credentials, and returns the revision.
    async fn store_entry(
        &self,
        volume: &VolumeInfo,
        mut entry: AccessEntry,
        chap: Option<&Chap>,
        grant: Grant,
    ) -> Result<u64> {
        let attempt = format!("allowing {} to use volume {}", entry.initiator, volume.name);
        let failed = |error| Error::control(&attempt, &error);
        if let Some(chap) = chap {
            let sealed = self
                .control
                .seal_chap(volume.id, &entry.initiator, chap)
                .await
                .map_err(failed)?;
            entry.chap = Some(StoredChap {
                generated: grant == Grant::Generated,
                ..sealed
            });
        }
        self.control
            .grant(volume.id, entry, grant == Grant::Exclusive)
            .await
            .map_err(failed)
    }
}

/// One error for the gateways that may have sessions and did not list them.
fn incomplete(errors: &[Error]) -> Option<Error> {
    let causes: Vec<&str> = errors.iter().map(|error| error.message.as_str()).collect();
    let message = format!("the list may be incomplete: {}", causes.join("; "));
    if errors.iter().any(|error| error.kind == ErrorKind::Denied) {
        return Some(Error::denied(message));
    }
    Some(
        errors
            .first()?
            .kind
            .error(message)
            .next("repeat this on the gateway's host")
            .step(NextStep::list(Objects::Gateways)),
    )
}

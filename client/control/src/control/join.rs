//! The joiner's side of the join call. The keys are durable before the call, so repeating it after
//! a crash completes the same join.

use std::path::PathBuf;
use std::time::Duration;

use proto_base::id::NodeId;
use proto_cluster::cluster::{
    ClusterView, Explanation, Member, Principal, Refusal, RefusalCode, Refused, SecurityRefusal,
};
use proto_cluster::level::Software;
use proto_grpc::pb;
use proto_grpc::pb::credentials_client::CredentialsClient;
use proto_tls::status::from_status;
use proto_tls::tls::{
    CredentialDir, CredentialError, Denied, Dial, Expect, Identity, Tls, TlsError, Token, describe,
    identity_in, unix_ms,
};
use tokio::time::Instant;

use super::client::MAX_MESSAGE;

const DIAL: Dial = Dial::new(Duration::from_secs(2), Duration::from_secs(5));
/// Timeout of one attempt, and the time after which no further round of attempts begins.
const TRY_TIMEOUT: Duration = Duration::from_secs(10);
const DEADLINE: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// A node or witness that a host wants to run.
#[derive(Clone, Debug)]
pub struct MemberPlan {
    pub name: String,
    pub control_addr: String,
    /// Empty for a witness.
    pub data_addr: String,
    /// Its credential directory.
    pub tls: PathBuf,
}

/// The identities that a host asks for.
#[derive(Clone, Debug, Default)]
pub struct JoinPlan {
    /// The label of the host's failure domain. By default the host part of its address is used.
    pub host: Option<String>,
    pub node: Option<MemberPlan>,
    /// The node whose pools this host has kept. If it is still a member, `node` takes its place and
    /// its id.
    pub former_node: Option<NodeId>,
    /// The cluster takes as many of these as it needs, from the front.
    pub witnesses: Vec<MemberPlan>,
    /// A name and a credential directory.
    pub gateway: Option<(String, PathBuf)>,
    /// A name and a credential directory. It is ignored unless the token grants admin rights.
    pub admin: Option<(String, PathBuf)>,
}

/// The result of a join. The credential directories of the accepted identities are complete.
#[derive(Clone, Debug)]
pub struct Joined {
    /// The metadata, including the new members.
    pub view: ClusterView,
    /// The new members, in the plan's order.
    pub members: Vec<Member>,
    /// The token grants admin rights, and the host has an admin identity.
    pub admin: bool,
}

/// Why a join failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// A credential directory is unusable, or belongs to another cluster.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
    /// The cluster refused the token or the plan.
    #[error("{}", with_next_step(.0))]
    Refused(Refusal),
    /// The secret was not sent, because the server did not prove that it belongs to the token's
    /// cluster.
    #[error(
        "the token is not for the cluster at {addr}: {why}; \
         get a token from the cluster that you want to join with `cluster create-token`"
    )]
    WrongCluster { addr: String, why: String },
    #[error(
        "no storage node in the token completed the join ({last}); \
         check that the node runs and that its port is reachable from here, then repeat the command"
    )]
    NoAnswer {
        last: String,
        /// A node may have received the call.
        in_doubt: bool,
    },
    /// The cluster has added the host, but the answer is unusable or cannot be stored.
    #[error("the join is incomplete: {0}; repeat the command")]
    Incomplete(String),
}

fn with_next_step(refusal: &Refusal) -> String {
    let next = if matches!(refusal, Refusal::AlreadyExists { .. }) {
        "; join under another name"
    } else {
        ""
    };
    format!("{refusal}{next}")
}

impl JoinError {
    /// Whether the call has certainly changed nothing in the cluster.
    pub fn is_refusal(&self) -> bool {
        !matches!(
            self,
            Self::NoAnswer { in_doubt: true, .. } | Self::Incomplete(_)
        )
    }
}

/// A [`JoinError`], with its code if it is a refusal.
#[derive(Debug)]
pub struct JoinFailure {
    pub error: JoinError,
    pub code: Option<RefusalCode>,
}

impl JoinFailure {
    fn refused(refused: &Refused) -> Self {
        let Explanation { refusal, code, .. } = refused.explain();
        Self {
            error: JoinError::Refused(refusal),
            code: Some(code),
        }
    }
}

impl<E: Into<JoinError>> From<E> for JoinFailure {
    fn from(error: E) -> Self {
        Self {
            error: error.into(),
            code: None,
        }
    }
}

/// Joins the token's cluster. A storage node fetches the CA's key when it first starts.
///
/// # Errors
/// See [`JoinError`].
pub async fn join_cluster(token: &Token, plan: &JoinPlan) -> Result<Joined, JoinFailure> {
    let joiner = |name: &String, dir: &PathBuf| {
        let dir = CredentialDir::new(dir);
        if let Some(foreign) =
            identity_in(dir.path())?.filter(|found| found.cluster != token.cluster)
        {
            return Err(dir.occupied(&foreign));
        }
        Ok(pb::Joiner {
            name: name.clone(),
            public_key: dir.public_key()?,
            ..Default::default()
        })
    };
    let member = |plan: &MemberPlan| {
        let control_addr = plan.control_addr.clone();
        let data_addr = plan.data_addr.clone();
        joiner(&plan.name, &plan.tls).map(|joiner| pb::Joiner {
            control_addr,
            data_addr,
            ..joiner
        })
    };
    // A host that runs several roles joins once for each, and keeps its first admin identity.
    let admin = if token.admin {
        plan.admin.as_ref()
    } else {
        None
    };
    let existing = admin
        .map(|(_, dir)| identity_in(dir))
        .transpose()?
        .flatten();
    let has_admin = existing.is_some_and(|existing| existing.cluster == token.cluster);
    let needs_admin = !has_admin || (plan.node.is_none() && plan.gateway.is_none());
    let admin = if needs_admin { admin } else { None };
    let request = pb::JoinRequest {
        secret: token.secret().to_vec(),
        unix_ms: 0,
        host: plan.host.clone().unwrap_or_default(),
        node: plan.node.as_ref().map(member).transpose()?,
        witnesses: plan
            .witnesses
            .iter()
            .map(member)
            .collect::<Result<_, _>>()?,
        gateway: plan
            .gateway
            .as_ref()
            .map(|(name, dir)| joiner(name, dir))
            .transpose()?,
        admin: admin.map(|(name, dir)| joiner(name, dir)).transpose()?,
        software: Some(Software::current().into()),
        former_node: plan.former_node.unwrap_or_default().0,
        returning: Vec::new(),
    };
    let joined = store(plan, call(token, &request).await?)?;
    Ok(Joined {
        admin: joined.admin || has_admin,
        ..joined
    })
}

/// Gets certificates from the token's CA for existing identities that missed a rotation, one for
/// each directory.
///
/// # Errors
/// See [`JoinError`].
#[doc(hidden)]
pub async fn readmit(
    token: &Token,
    identities: &[(CredentialDir, Principal)],
) -> Result<(), JoinError> {
    let mut request = pb::JoinRequest {
        secret: token.secret().to_vec(),
        ..Default::default()
    };
    for (dir, principal) in identities {
        let public_key = dir.next_public_key()?;
        request.returning.push(pb::Joiner {
            name: principal.path(),
            public_key,
            ..Default::default()
        });
    }
    let reply = call(token, &request)
        .await
        .map_err(|failure| failure.error)?;
    if reply.certificates.len() != identities.len() {
        return Err(JoinError::Incomplete(
            "the answer lacks a certificate".into(),
        ));
    }
    for ((dir, _), certificate) in identities.iter().zip(&reply.certificates) {
        dir.replace_identity(&reply.ca, certificate)?;
    }
    Ok(())
}

async fn call(token: &Token, request: &pb::JoinRequest) -> Result<pb::JoinReply, JoinFailure> {
    let tls = Tls::anonymous(token.ca);
    let until = Instant::now() + DEADLINE;
    let mut last = String::new();
    let mut in_doubt = false;
    loop {
        let mut wrong = None;
        for addr in &token.addrs {
            // The handshake checks the CA's hash before the secret is sent.
            let channel = match tls.connect_channel(addr, Expect::AnyNode, &DIAL).await {
                Ok(channel) => channel,
                Err(error) => {
                    let why = describe(&error);
                    last = format!("{addr}: {why}");
                    match TlsError::behind(&error) {
                        Some(TlsError::OtherCluster | TlsError::NotTls) => {
                            wrong = Some((addr.clone(), why))
                        }
                        Some(TlsError::Denied(Denied::Expired { .. })) if !in_doubt => {
                            let refusal = SecurityRefusal::ClockAfterExpiry { error: why };
                            return Err(JoinFailure::refused(&refusal.into()));
                        }
                        _ => {}
                    }
                    continue;
                }
            };
            let mut node = CredentialsClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
            let request = pb::JoinRequest {
                unix_ms: unix_ms(),
                ..request.clone()
            };
            let why = match tokio::time::timeout(TRY_TIMEOUT, node.join(request)).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) => match from_status(&status) {
                    Some(refused) if !refused.stored().may_retry() => {
                        return Err(JoinFailure::refused(&refused));
                    }
                    _ => describe(&status),
                },
                Err(_) => "no answer in time".into(),
            };
            last = format!("{addr}: {why}");
            in_doubt = true;
        }
        if let Some((addr, why)) = wrong
            && !in_doubt
        {
            return Err(JoinError::WrongCluster { addr, why }.into());
        }
        if Instant::now() >= until {
            return Err(JoinError::NoAnswer { last, in_doubt }.into());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn incomplete(why: impl ToString) -> JoinError {
    JoinError::Incomplete(why.to_string())
}

fn store(plan: &JoinPlan, reply: pb::JoinReply) -> Result<Joined, JoinError> {
    let view = ClusterView::try_from(reply.view.unwrap_or_default()).map_err(incomplete)?;
    let mut members = Vec::new();
    let mut admin = false;
    for certificate in &reply.certificates {
        let principal = Identity::of_certificate(certificate)
            .ok_or_else(|| incomplete("a certificate is invalid"))?
            .principal;
        let member = principal.member_id().and_then(|id| view.member(id));
        let dir = match &principal {
            Principal::Gateway(_) => plan.gateway.as_ref().map(|(_, dir)| dir),
            Principal::Admin(_) => plan.admin.as_ref().map(|(_, dir)| dir),
            _ => {
                let mut planned = plan.node.iter().chain(&plan.witnesses);
                planned
                    .find(|planned| member.is_some_and(|member| member.name == planned.name))
                    .map(|found| &found.tls)
            }
        };
        let dir =
            dir.ok_or_else(|| incomplete(format!("this host did not ask to be {principal}")))?;
        CredentialDir::new(dir)
            .install(&reply.ca, certificate)
            .map_err(incomplete)?;
        members.extend(member.cloned());
        admin |= matches!(principal, Principal::Admin(_));
    }
    Ok(Joined {
        view,
        members,
        admin,
    })
}

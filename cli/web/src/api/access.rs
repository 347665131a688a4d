//! Access lists, and the sessions of initiators.

use std::net::IpAddr;

use axum::Json;
use axum::http::StatusCode;
use cli_api::access::{AccessList, AccessTerms, Credentials, DhchapKeys, Session, SessionPage};
use client_admin::admin::{AllowInitiator, ListedSession};
use proto_cluster::cluster::{self, ChapIdentity, ChapSecret, IpNet};
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::{Body, Path, Query};
use super::page::list_query;
use super::{Answer, Code, Problem, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(get_access_list))
        .routes(routes!(allow_initiator, revoke_initiator))
        .routes(routes!(list_sessions))
        .routes(routes!(disconnect_initiator))
}

fn dhchap(keys: DhchapKeys) -> Answer<cluster::Chap> {
    let controller = keys
        .controller_secret
        .as_deref()
        .map(ChapSecret::new)
        .transpose()
        .map_err(invalid)?;
    cluster::Chap::dhchap(
        ChapSecret::new(&keys.host_secret).map_err(invalid)?,
        controller,
    )
    .map_err(invalid)
}

fn allow_request(terms: AccessTerms, volume: String, initiator: &str) -> Answer<AllowInitiator> {
    let identity = |it: Credentials| {
        let user = cluster::chap_user(&it.user).map_err(invalid)?;
        Ok::<_, Problem>(ChapIdentity {
            user,
            secret: ChapSecret::new(&it.secret).map_err(invalid)?,
        })
    };
    let chap = match (
        terms.chap.map(identity).transpose()?,
        terms.mutual_chap.map(identity).transpose()?,
    ) {
        (None, None) => terms.dhchap.map(dhchap).transpose()?,
        (Some(_), _) if terms.dhchap.is_some() => {
            return Err(invalid("give chap or dhchap, not both"));
        }
        (None, Some(_)) => return Err(invalid("mutual_chap needs chap")),
        (Some(initiator), Some(target)) if initiator.secret == target.secret => {
            return Err(invalid("the two secrets of mutual CHAP must differ"));
        }
        (Some(initiator), target) => Some(cluster::Chap { initiator, target }),
    };
    Ok(AllowInitiator {
        volume,
        initiator: cluster::initiator_name(initiator).map_err(invalid)?,
        networks: terms
            .networks
            .iter()
            .flatten()
            .map(|text| network(text))
            .collect::<Result<_, _>>()?,
        read_only: terms.read_only.unwrap_or(false),
        chap,
    })
}

fn invalid(why: impl ToString) -> Problem {
    Problem::new(Code::Invalid, why)
}

pub(super) fn network(text: &str) -> Answer<IpNet> {
    let network = text
        .parse::<IpNet>()
        .or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
    network.map(|it| it.trunc()).map_err(|_| {
        invalid(format!(
            "{text:?} is not an address or a network, such as 10.0.0.0/24"
        ))
    })
}

list_query!(SessionQuery {
    /// Only the sessions of this volume.
    volume: Option<String>,
});

/// Show a volume's access list
#[utoipa::path(get, path = "/volumes/{volume}/access", tag = "access", params(("volume" = String, Path)),
    responses((status = 200, description = "The list", body = AccessList)))]
async fn get_access_list(caller: Caller, Path(name): Path<String>) -> Answer<Json<AccessList>> {
    Ok(Json(caller.admin.volume(&name).await?.access.into()))
}

/// Add or replace an initiator's entry
///
/// From then on, only listed initiators can log in. Returns once the gateways enforce the list.
#[utoipa::path(put, path = "/volumes/{volume}/access/{initiator}", tag = "access",
    params(("volume" = String, Path), ("initiator" = String, Path, description = "An iSCSI name, a host NQN, or `*`")),
    request_body = AccessTerms, responses((status = 200, description = "The new list", body = AccessList)))]
async fn allow_initiator(
    caller: Caller,
    Path((volume, initiator)): Path<(String, String)>,
    Body(terms): Body<AccessTerms>,
) -> Answer<Json<AccessList>> {
    let is_exclusive = terms.exclusive == Some(true);
    let request = allow_request(terms, volume, &initiator)?;
    let admin = &caller.admin;
    let change = if is_exclusive {
        admin.allow_sole_initiator(request)
    } else {
        admin.allow_initiator(request)
    };
    Ok(Json(change.await?.after.into()))
}

/// Remove an initiator's entry
///
/// Returns once its sessions have ended, and have no command in flight. It does not contact the initiator. Status 404
/// also means that the gateways keep the initiator out.
#[utoipa::path(delete, path = "/volumes/{volume}/access/{initiator}", tag = "access",
    params(("volume" = String, Path), ("initiator" = String, Path)),
    responses((status = 204, description = "The entry is removed")))]
async fn revoke_initiator(
    Caller { admin, .. }: Caller,
    Path((volume, initiator)): Path<(String, String)>,
) -> Answer<StatusCode> {
    let Err(error) = admin
        .revoke_initiator(&volume, &initiator.to_lowercase())
        .await
    else {
        return Ok(StatusCode::NO_CONTENT);
    };
    // An earlier request may have timed out before the gateways enforced it. The caller takes a 404
    // to mean that they do.
    if error.kind == client_admin::admin::ErrorKind::NotFound {
        admin
            .enforced_sessions(&volume, admin.volume_status(&volume).await?.view.revision)
            .await?;
    }
    Err(error.into())
}

/// List the sessions of initiators
///
/// It fails if a running gateway does not answer, because the list would be incomplete.
#[utoipa::path(get, path = "/sessions", tag = "access", params(SessionQuery),
    responses((status = 200, description = "The sessions by volume and initiator", body = SessionPage)))]
async fn list_sessions(
    caller: Caller,
    Query(query): Query<SessionQuery>,
) -> Answer<Json<SessionPage>> {
    let list = caller.admin.list_sessions(query.volume.as_deref()).await?;
    if let Some(error) = list.incomplete {
        return Err(error.into());
    }
    let sessions = list.sessions.into_iter().map(
        |ListedSession {
             volume,
             gateway,
             session,
         }| Session {
            volume,
            gateway,
            protocol: cluster::Protocol::of_name(&session.target).into(),
            initiator: session.initiator,
            address: session.address,
            read_only: session.read_only,
            chap_user: Some(session.chap_user).filter(|user| !user.is_empty()),
            age_ms: session.age_ms,
        },
    );
    let key = |it: &Session| {
        format!(
            "{} {} {} {}",
            it.volume, it.initiator, it.gateway, it.address
        )
    };
    let (items, next) = query.paging().select(sessions, key)?;
    Ok(Json(SessionPage { items, next }))
}

/// End an initiator's sessions
///
/// It may log in again, unless the access list forbids that.
#[utoipa::path(delete, path = "/volumes/{volume}/sessions/{initiator}", tag = "access",
    params(("volume" = String, Path), ("initiator" = String, Path)),
    responses((status = 204, description = "The sessions have ended")))]
async fn disconnect_initiator(
    caller: Caller,
    Path((volume, initiator)): Path<(String, String)>,
) -> Answer<StatusCode> {
    caller
        .admin
        .disconnect_initiator(&volume, &initiator)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

//! A volume's export, and what a host needs to connect to it.

use axum::Json;
use axum::http::StatusCode;
use cli_api::exports::{Connection, Export, Portal, PortalRole};
use cli_api::values::Name;
use client_admin::admin::{ExportVolume, GatewayRequest, PartnerRequest, state};
use proto_cluster::cluster::{self, ClusterStatus};
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::{Body, Path};
use super::{Answer, Code, Problem, Routes};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(export_volume, unexport_volume))
        .routes(routes!(get_connection))
}

pub(super) fn floating_ip(text: &str) -> Answer<Option<cluster::IpNet>> {
    let address = (text != "none").then(|| text.parse()).transpose();
    address.map_err(|_| {
        Problem::new(
            Code::Invalid,
            "floating_ip must be an address such as 10.0.0.50/24, or `none`",
        )
    })
}

fn possible_gateways(status: &ClusterStatus, volume: &cluster::VolumeInfo) -> Vec<String> {
    let view = &status.view;
    let is_tied =
        volume.snapshots.restore.is_some() || volume.options.failover.floating_ip.is_some();
    if is_tied || volume.gateways().any(|gateway| view.is_remote(gateway)) {
        return Vec::new();
    }
    let has_network = view
        .gateways
        .iter()
        .any(|it| it.reach() == cluster::Reach::Network);
    let is_possible = |it: &&cluster::GatewayInfo| {
        let is_reachable = if has_network {
            it.reach() == cluster::Reach::Network
        } else {
            !it.is_remote()
        };
        let has_portal = volume.protocol() == cluster::Protocol::Iscsi || it.nvme_portal.is_some();
        is_reachable && has_portal && state::is_up(status, &it.name)
    };
    view.gateways
        .iter()
        .filter(is_possible)
        .map(|it| it.name.clone())
        .collect()
}

fn connection(status: &ClusterStatus, name: &str) -> Answer<Json<Connection>> {
    let volume = state::volume(status, name)?;
    let iqn = status.view.iqn(name);
    let portals = status.view.portals(volume);
    let is_up = |gateway: &str| state::is_up(status, gateway) || state::is_new(status);
    let live = || portals.iter().filter(|it| is_up(&it.gateway));
    let steadiest = live()
        .find(|it| it.role == cluster::PortalRole::Floating)
        .or_else(|| live().next());
    let portal = |it: &cluster::VolumePortal| Portal {
        gateway: it.gateway.clone(),
        address: it.address.clone(),
        tag: it.tag,
        role: PortalRole::from(it.role).into(),
        up: is_up(&it.gateway),
    };
    let [wwid, _] = cli_host::multipath::wwids(volume.id.0);
    let is_nvme = volume.protocol() == cluster::Protocol::Nvme;
    Ok(Json(Connection {
        protocol: volume.protocol().into(),
        nqn: is_nvme.then(|| status.view.nqn(name)),
        nguid: is_nvme.then(|| uuid::Uuid::from_bytes(volume.nguid()).simple().to_string()),
        url: if is_nvme {
            None
        } else {
            steadiest.map(|portal| crate::volume::target_url(&portal.address, &iqn))
        },
        iqn,
        portals: portals.iter().map(portal).collect(),
        possible_gateways: possible_gateways(status, volume),
        serial: volume.id.0,
        wwid,
        restricted: volume.access.restricted,
        command: format!("cluster connect-volume {name}"),
    }))
}

/// The gateways for a volume that is about to be served, or `None` if it is to stay unexported.
pub(super) fn gateways(
    export: Option<bool>,
    gateway: Option<Name>,
    ha: Option<bool>,
) -> Answer<Option<GatewayRequest>> {
    let ha = ha.filter(|ha| *ha);
    if export != Some(false) {
        return Ok(Some(gateway_request(gateway, ha)));
    }
    if gateway.is_some() || ha.is_some() {
        return Err(Problem::new(Code::Invalid, "gateway and ha need an export")
            .next("leave them out, or export"));
    }
    Ok(None)
}

pub(super) fn gateway_request(gateway: Option<Name>, ha: Option<bool>) -> GatewayRequest {
    let partner = match ha {
        Some(true) => PartnerRequest::Any,
        Some(false) => PartnerRequest::Drop,
        None => PartnerRequest::Keep,
    };
    GatewayRequest {
        owner: gateway.map(|name| name.0),
        partner,
        preferred: Vec::new(),
    }
}

/// Show how to connect to a volume
#[utoipa::path(get, path = "/volumes/{volume}/connection", tag = "exports", params(("volume" = String, Path)),
    responses((status = 200, description = "The target and its portals", body = Connection)))]
async fn get_connection(caller: Caller, Path(name): Path<String>) -> Answer<Json<Connection>> {
    connection(
        &caller.admin.volume_status_with_gateways(&name).await?,
        &name,
    )
}

/// Export a volume, or move it to another gateway
///
/// Returns once the volume is served.
#[utoipa::path(put, path = "/volumes/{volume}/export", tag = "exports", params(("volume" = String, Path)),
    request_body = Export, responses((status = 200, description = "The target and its portals", body = Connection)))]
async fn export_volume(
    caller: Caller,
    Path(name): Path<String>,
    Body(body): Body<Export>,
) -> Answer<Json<Connection>> {
    let request = ExportVolume {
        volume: name.clone(),
        gateways: gateway_request(body.gateway, body.ha),
        protocol: body.protocol.map(Into::into),
        floating_ip: body.floating_ip.as_deref().map(floating_ip).transpose()?,
        read_only: body.read_only,
        accept_incomplete: body.force == Some(true),
    };
    connection(&caller.admin.export_volume(request).await?, &name)
}

/// Stop serving a volume
///
/// This disconnects its initiators.
#[utoipa::path(delete, path = "/volumes/{volume}/export", tag = "exports", params(("volume" = String, Path)),
    responses((status = 204, description = "The volume is closed")))]
async fn unexport_volume(
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
) -> Answer<StatusCode> {
    admin.unexport_volume(&admin.volume(&name).await?).await?;
    Ok(StatusCode::NO_CONTENT)
}

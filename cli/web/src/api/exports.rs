//! A volume's export, and what a host needs to connect to it.

use axum::Json;
use axum::http::StatusCode;
use client::admin::{ExportVolume, GatewayRequest, PartnerRequest, state};
use proto::cluster::{self, ClusterStatus};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::{Body, Path};
use super::values::Name;
use super::{Answer, Code, Problem, Routes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(export_volume, unexport_volume)).routes(routes!(get_connection))
}

/// How hosts reach a volume: over iSCSI or over NVMe/TCP.
#[derive(Clone, Copy, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum Protocol {
    Iscsi,
    Nvme,
}

impl From<Protocol> for cluster::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Iscsi => Self::Iscsi,
            Protocol::Nvme => Self::Nvme,
        }
    }
}

impl From<cluster::Protocol> for Protocol {
    fn from(protocol: cluster::Protocol) -> Self {
        match protocol {
            cluster::Protocol::Iscsi => Self::Iscsi,
            cluster::Protocol::Nvme => Self::Nvme,
        }
    }
}

/// The gateways that are to serve a volume. A setting that is left out keeps its value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Export {
    /// For an unexported volume, the default is the running gateway with the fewest exports.
    gateway: Option<Name>,
    /// True adds a partner gateway, which takes over if the first is lost. False removes it.
    ha: Option<bool>,
    /// Another protocol is refused while a host is connected. It drops the volume's reservations.
    protocol: Option<Protocol>,
    /// An address that the owner holds, as `ADDR/PREFIX`, for initiators without multipath. `none` drops it.
    floating_ip: Option<String>,
    /// Refuse or allow writes, before the volume is served.
    read_only: Option<bool>,
    /// Serve the volume although its last import did not finish.
    force: Option<bool>,
}

fn floating_ip(text: &str) -> Answer<Option<cluster::IpNet>> {
    let address = (text != "none").then(|| text.parse()).transpose();
    address.map_err(|_| Problem::new(Code::Invalid, "floating_ip must be an address such as 10.0.0.50/24, or `none`"))
}

/// What an initiator needs to log in to a volume. The volume is LUN 0, or namespace 1.
#[derive(Serialize, ToSchema)]
struct Connection {
    protocol: Protocol,
    /// The target's name while the protocol is `iscsi`.
    iqn: String,
    /// The subsystem's name, or null for iSCSI.
    nqn: Option<String>,
    /// The namespace's NGUID as 32 hexadecimal digits, or null for iSCSI.
    nguid: Option<String>,
    /// The portals of the protocol. Empty if the volume is not exported.
    portals: Vec<Portal>,
    /// The running gateways that could serve it to the same hosts. Empty if it should stay where it is: in a live restore,
    /// on a remote gateway, or with a floating address.
    possible_gateways: Vec<String>,
    /// The unit serial number (VPD page 80h).
    serial: String,
    /// The NAA designator as `scsi_id` prints it.
    wwid: String,
    /// Only the initiators on the access list may log in.
    restricted: bool,
    /// The URL for qemu and libiscsi, or null if no running gateway exports the volume over iSCSI.
    url: Option<String>,
    /// The command that connects a Linux host.
    command: String,
}

/// An address at which initiators reach a volume.
#[derive(Serialize, ToSchema)]
struct Portal {
    gateway: String,
    /// `HOST:PORT`.
    address: String,
    /// The portal group tag.
    tag: u16,
    /// `owner`, `partner` or `floating`.
    #[schema(value_type = String)]
    role: cluster::PortalRole,
    /// Whether its gateway is running. If no portal is up, export the volume again, which moves it.
    up: bool,
}

fn possible_gateways(status: &ClusterStatus, volume: &cluster::VolumeInfo) -> Vec<String> {
    let view = &status.view;
    let is_tied = volume.snapshots.restore.is_some() || volume.options.failover.floating_ip.is_some();
    if is_tied || volume.gateways().any(|gateway| view.is_remote(gateway)) {
        return Vec::new();
    }
    let has_network = view.gateways.iter().any(|it| it.reach() == cluster::Reach::Network);
    let is_possible = |it: &&cluster::GatewayInfo| {
        let is_reachable = if has_network { it.reach() == cluster::Reach::Network } else { !it.is_remote() };
        let has_portal = volume.protocol() == cluster::Protocol::Iscsi || it.nvme_portal.is_some();
        is_reachable && has_portal && state::is_up(status, &it.name)
    };
    view.gateways.iter().filter(is_possible).map(|it| it.name.clone()).collect()
}

impl Connection {
    fn of(status: &ClusterStatus, name: &str) -> Answer<Json<Self>> {
        let volume = state::volume(status, name)?;
        let (iqn, portals) = (status.view.iqn(name), status.view.portals(volume));
        let is_up = |gateway: &str| state::is_up(status, gateway) || state::is_new(status);
        let live = || portals.iter().filter(|it| is_up(&it.gateway));
        let steadiest = live().find(|it| it.role == cluster::PortalRole::Floating).or_else(|| live().next());
        let portal = |it: &cluster::VolumePortal| Portal {
            gateway: it.gateway.clone(),
            address: it.address.clone(),
            tag: it.tag,
            role: it.role,
            up: is_up(&it.gateway),
        };
        let [wwid, _] = cli_host::multipath::wwids(volume.id.0);
        let is_nvme = volume.protocol() == cluster::Protocol::Nvme;
        Ok(Json(Self {
            protocol: volume.protocol().into(),
            nqn: is_nvme.then(|| status.view.nqn(name)),
            nguid: is_nvme.then(|| uuid::Uuid::from_bytes(volume.nguid()).simple().to_string()),
            url: steadiest.filter(|_| !is_nvme).map(|portal| crate::volume::target_url(&portal.address, &iqn)),
            iqn,
            portals: portals.iter().map(portal).collect(),
            possible_gateways: possible_gateways(status, volume),
            serial: volume.id.0.simple().to_string(),
            wwid,
            restricted: volume.access.restricted,
            command: format!("cluster connect-volume {name}"),
        }))
    }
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
        return Err(Problem::new(Code::Invalid, "gateway and ha need an export").next("leave them out, or export"));
    }
    Ok(None)
}

fn gateway_request(gateway: Option<Name>, ha: Option<bool>) -> GatewayRequest {
    let partner = match ha {
        Some(true) => PartnerRequest::Any,
        Some(false) => PartnerRequest::Drop,
        None => PartnerRequest::Keep,
    };
    GatewayRequest { owner: gateway.map(|name| name.0), partner, preferred: Vec::new() }
}

/// Show how to connect to a volume
#[utoipa::path(get, path = "/volumes/{volume}/connection", tag = "exports", params(("volume" = String, Path)),
    responses((status = 200, description = "The target and its portals", body = Connection)))]
async fn get_connection(caller: Caller, Path(name): Path<String>) -> Answer<Json<Connection>> {
    Connection::of(&caller.admin.volume_status_with_gateways(&name).await?, &name)
}

/// Export a volume, or move it to another gateway
///
/// Returns once the volume is served.
#[utoipa::path(put, path = "/volumes/{volume}/export", tag = "exports", params(("volume" = String, Path)),
    request_body = Export, responses((status = 200, description = "The target and its portals", body = Connection)))]
async fn export_volume(caller: Caller, Path(name): Path<String>, Body(body): Body<Export>) -> Answer<Json<Connection>> {
    let request = ExportVolume {
        volume: name.clone(),
        gateways: gateway_request(body.gateway, body.ha),
        protocol: body.protocol.map(Into::into),
        floating_ip: body.floating_ip.as_deref().map(floating_ip).transpose()?,
        read_only: body.read_only,
        accept_incomplete: body.force == Some(true),
    };
    Connection::of(&caller.admin.export_volume(request).await?, &name)
}

/// Stop serving a volume
///
/// This disconnects its initiators.
#[utoipa::path(delete, path = "/volumes/{volume}/export", tag = "exports", params(("volume" = String, Path)),
    responses((status = 204, description = "The volume is closed")))]
async fn unexport_volume(Caller { admin, .. }: Caller, Path(name): Path<String>) -> Answer<StatusCode> {
    admin.unexport_volume(&admin.volume(&name).await?).await?;
    Ok(StatusCode::NO_CONTENT)
}

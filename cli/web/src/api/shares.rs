//! NFS shares. The routes for volumes create, resize, export and delete them.

use std::collections::BTreeSet;

use axum::Json;
use axum::http::StatusCode;
use cli_api::shares::{ChangeShare, NewShare, ShareExisting};
use cli_api::volumes::{Volume, VolumePage};
use client_admin::admin::{Admin, Error, ShareVolume};
use proto_cluster::cluster::{
    BadValue, IpNet, OptionsChange, Protocol, Refused, ShareChange, VolumeInfo,
};
use utoipa_axum::routes;

use super::access::network;
use super::caller::{Caller, ClusterCaller};
use super::input::{Body, Path, Query};
use super::page::Paging;
use super::{Answer, Code, Problem, Routes, exports, volumes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list_shares)).routes(routes!(
        share_volume,
        change_share,
        unshare_volume
    ))
}

fn networks(texts: &[String]) -> Answer<BTreeSet<IpNet>> {
    texts.iter().map(|text| network(text)).collect()
}

/// Extends `change` so that it makes its volume a share.
pub(super) fn add_share(change: &mut OptionsChange, share: NewShare) -> Answer<()> {
    let NewShare {
        allow,
        trust_root,
        allow_read_only,
        read_only,
        any_port,
        manage_gids,
        floating_ip,
    } = share;
    if change.protocol == Some(Protocol::Iscsi) {
        return Err(
            Problem::new(Code::Invalid, "a share's volume needs the protocol nvme")
                .next("leave out protocol"),
        );
    }
    change.protocol = Some(Protocol::Nvme);
    if let Some(text) = floating_ip {
        change.failover.floating_ip = exports::floating_ip(&text)?;
    }
    change.share = ShareChange {
        is_shared: Some(true),
        allow: networks(&allow)?,
        revoke: BTreeSet::new(),
        trust_root: Some(trust_root),
        allow_read_only: networks(&allow_read_only)?,
        // The defaults need no feature level.
        read_only: read_only.filter(|is_on| *is_on),
        any_port: any_port.filter(|is_on| *is_on),
        manage_gids: manage_gids.filter(|is_on| *is_on),
        nfs_4_2: None,
    };
    Ok(())
}

async fn find_share(admin: &Admin, name: &str) -> Answer<VolumeInfo> {
    let volume = admin.volume(name).await?;
    if volume.share().is_none() {
        let refused = Refused::from(BadValue::NotAShare {
            volume: volume.name,
        });
        return Err(Problem::from(Error::from(refused)).next("GET /api/v1/shares lists the shares"));
    }
    Ok(volume)
}

/// List shares
#[utoipa::path(get, path = "/shares", tag = "shares", params(Paging),
    responses((status = 200, description = "The volumes that are shares, by name", body = VolumePage)))]
async fn list_shares(caller: Caller, Query(paging): Query<Paging>) -> Answer<Json<VolumePage>> {
    let status = caller.admin.status().await?;
    volumes::page_of(&status, &paging, |volume| volume.share().is_some())
}

/// Share an existing volume
///
/// The volume must be unused, and hold a share's file system: a clone, a restored backup or an undeleted share. It keeps
/// its contents. Returns once the share is served. After a failure, the volume gets its earlier settings back.
#[utoipa::path(put, path = "/volumes/{volume}/share", tag = "shares", params(("volume" = String, Path)),
    request_body = ShareExisting, responses((status = 200, description = "The shared volume", body = Volume)))]
async fn share_volume(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
    Body(body): Body<ShareExisting>,
) -> Answer<Json<Volume>> {
    let ShareExisting {
        allow,
        trust_root,
        allow_read_only,
        read_only,
        any_port,
        manage_gids,
        floating_ip,
        gateway,
        ha,
    } = body;
    let floating_ip = floating_ip.as_deref().map(exports::floating_ip);
    let request = ShareVolume {
        volume: name.clone(),
        gateways: exports::gateway_request(gateway, ha),
        floating_ip: floating_ip.transpose()?.flatten(),
        settings: ShareChange {
            allow: networks(&allow)?,
            trust_root,
            allow_read_only: networks(&allow_read_only)?,
            read_only,
            any_port,
            manage_gids,
            ..ShareChange::default()
        },
    };
    admin
        .share_volume(request, Box::pin(std::future::pending()))
        .await?;
    volumes::show(&admin, &name).await
}

/// Change a share's networks, or what their clients may do
///
/// A network in both `allow` and `revoke` stays on the list.
#[utoipa::path(patch, path = "/volumes/{volume}/share", tag = "shares", params(("volume" = String, Path)),
    request_body = ChangeShare, responses((status = 200, description = "The changed volume", body = Volume)))]
async fn change_share(
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<ChangeShare>,
) -> Answer<Json<Volume>> {
    let ChangeShare {
        allow,
        revoke,
        trust_root,
        allow_read_only,
        read_only,
        any_port,
        manage_gids,
        nfs_4_2,
    } = body;
    let change = ShareChange {
        is_shared: None,
        allow: networks(&allow)?,
        revoke: networks(&revoke)?,
        trust_root,
        allow_read_only: networks(&allow_read_only)?,
        read_only,
        any_port,
        manage_gids,
        nfs_4_2,
    };
    let volume = find_share(&admin, &name).await?;
    admin.change_share(&volume, change).await?;
    volumes::show(&admin, &name).await
}

/// Turn a share into a block volume
///
/// It is refused while a client is connected. The volume keeps its contents, and loses its floating address.
#[utoipa::path(delete, path = "/volumes/{volume}/share", tag = "shares", params(("volume" = String, Path)),
    responses((status = 204, description = "The volume is no longer a share")))]
async fn unshare_volume(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<StatusCode> {
    let volume = find_share(&admin, &name).await?;
    let change = ShareChange {
        is_shared: Some(false),
        ..ShareChange::default()
    };
    admin.change_share(&volume, change).await?;
    Ok(StatusCode::NO_CONTENT)
}

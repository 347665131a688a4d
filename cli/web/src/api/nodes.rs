//! Nodes, witnesses, pools and gateways.

use axum::Json;
use cli_api::nodes::{Gateway, GatewayPage, Maintenance, Node, NodePage};
use cli_api::pools::{Pool, PoolPage};
use client_admin::admin::{Admin, state};
use proto_cluster::cluster::{ClusterStatus, Member};
use proto_placement::stops::Loss;
use utoipa_axum::routes;

use super::caller::ClusterCaller;
use super::input::{Body, Path, Query};
use super::page::Paging;
use super::{Answer, Routes};
use crate::status;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_nodes))
        .routes(routes!(get_node))
        .routes(routes!(set_maintenance))
        .routes(routes!(list_pools))
        .routes(routes!(list_gateways))
}

fn describe(status: &ClusterStatus, member: &Member, risks: &[Loss]) -> Node {
    let healing = &status.view.healing;
    Node {
        name: member.name.clone(),
        role: member.role.to_string(),
        up: status
            .members
            .iter()
            .any(|known| known.id == member.id && known.up),
        voter: status.view.is_voter(member.id),
        control_address: member.control_addr.clone(),
        zone: healing.zones.get(&member.id).cloned(),
        maintenance: healing.maintenance.contains(&member.id),
        draining: healing.is_draining(member.id),
        stop_risks: risks.iter().map(Loss::to_string).collect(),
    }
}

async fn show(admin: &Admin, name: &str) -> Answer<Json<Node>> {
    let status = admin.status().await?;
    let member = state::member(&status.view, name)?;
    let risks = admin.stop_risks(&status, &[member.id]).await.concat();
    Ok(Json(describe(&status, member, &risks)))
}

/// List nodes and witnesses
#[utoipa::path(get, path = "/nodes", tag = "nodes", params(Paging),
    responses((status = 200, description = "The members by name", body = NodePage)))]
async fn list_nodes(
    ClusterCaller(admin): ClusterCaller,
    Query(paging): Query<Paging>,
) -> Answer<Json<NodePage>> {
    let status = admin.status().await?;
    let (members, next) = paging.select(&status.view.members, |member| member.name.clone())?;
    let ids: Vec<_> = members.iter().map(|member| member.id).collect();
    let risks = admin.stop_risks(&status, &ids).await;
    Ok(Json(NodePage {
        items: members
            .into_iter()
            .zip(risks)
            .map(|(member, risks)| describe(&status, member, &risks))
            .collect(),
        next,
    }))
}

/// Show a node or a witness
#[utoipa::path(get, path = "/nodes/{node}", tag = "nodes", params(("node" = String, Path)),
    responses((status = 200, description = "The member", body = Node)))]
async fn get_node(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
) -> Answer<Json<Node>> {
    show(&admin, &name).await
}

/// Begin or end a node's maintenance
#[utoipa::path(put, path = "/nodes/{node}/maintenance", tag = "nodes", params(("node" = String, Path)),
    request_body = Maintenance, responses((status = 200, description = "The member", body = Node)))]
async fn set_maintenance(
    ClusterCaller(admin): ClusterCaller,
    Path(name): Path<String>,
    Body(body): Body<Maintenance>,
) -> Answer<Json<Node>> {
    admin.set_maintenance(&name, body.enabled).await?;
    if body.enabled {
        let moved = admin.hand_over_from(&name).await;
        moved.map_err(|error| error.and("; the maintenance itself is on"))?;
    }
    show(&admin, &name).await
}

/// List pools
#[utoipa::path(get, path = "/pools", tag = "nodes", params(Paging),
    responses((status = 200, description = "The pools by node and name", body = PoolPage)))]
async fn list_pools(
    ClusterCaller(admin): ClusterCaller,
    Query(paging): Query<Paging>,
) -> Answer<Json<PoolPage>> {
    let view = admin.status().await?.view;
    let rooms = proto_placement::rooms::rooms(&view);
    let pools = view.pools.iter().map(|pool| Pool {
        node: status::name(&view, pool.node),
        name: pool.name.clone(),
        kind: pool.kind.clone(),
        class: view.pool_class(pool).name().map(str::to_owned),
        path: pool.path.clone(),
        capacity_bytes: pool.capacity,
        available_bytes: rooms
            .get(&pool.node)
            .and_then(|pools| pools.get(&pool.name))
            .map_or(0, |room| room.bytes),
        problems: state::pool_problems(&view, pool)
            .iter()
            .map(ToString::to_string)
            .collect(),
    });
    let (items, next) = paging.select(pools, |pool| format!("{},{}", pool.node, pool.name))?;
    Ok(Json(PoolPage { items, next }))
}

/// List gateways
#[utoipa::path(get, path = "/gateways", tag = "nodes", params(Paging),
    responses((status = 200, description = "The gateways by name", body = GatewayPage)))]
async fn list_gateways(
    ClusterCaller(admin): ClusterCaller,
    Query(paging): Query<Paging>,
) -> Answer<Json<GatewayPage>> {
    let status = admin.status().await?;
    let gateways = status.view.gateways.iter().map(|gateway| Gateway {
        name: gateway.name.clone(),
        up: state::is_up(&status, &gateway.name),
        portal: gateway.portal.clone(),
        nvme_portal: gateway.nvme_portal.clone(),
        remote: gateway.is_remote(),
    });
    let (items, next) = paging.select(gateways, |gateway| gateway.name.clone())?;
    Ok(Json(GatewayPage { items, next }))
}

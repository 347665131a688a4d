//! A member's gRPC server: its services, behind the authorisation layer and the relay.

use std::io;
use std::net::TcpListener;

use proto_cluster::cluster::Principal;
use proto_grpc::enrol::Enrol;
use proto_grpc::pb::access_server::AccessServer;
use proto_grpc::pb::admin_server::AdminServer;
use proto_grpc::pb::api_tokens_server::ApiTokensServer;
use proto_grpc::pb::backups_server::BackupsServer;
use proto_grpc::pb::control_server::ControlServer;
use proto_grpc::pb::credentials_server::CredentialsServer;
use proto_grpc::pb::disks_server::DisksServer;
use proto_grpc::pb::events_server::EventsServer;
use proto_grpc::pb::healing_server::HealingServer;
use proto_grpc::pb::hosts_server::HostsServer;
use proto_grpc::pb::library_server::LibraryServer;
use proto_grpc::pb::links_server::LinksServer;
use proto_grpc::pb::member_statistics_server::MemberStatisticsServer;
use proto_grpc::pb::membership_server::MembershipServer;
use proto_grpc::pb::notifiers_server::NotifiersServer;
use proto_grpc::pb::partners_server::PartnersServer;
use proto_grpc::pb::raft_server::RaftServer;
use proto_grpc::pb::recovery_server::RecoveryServer;
use proto_grpc::pb::remote_server::RemoteServer;
use proto_grpc::pb::reservations_server::ReservationsServer;
use proto_grpc::pb::rotation_server::RotationServer;
use proto_grpc::pb::snapshots_server::SnapshotsServer;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;

use super::config::NodeConfig;
use crate::control::relay::{Relay, Way};
use crate::control::service::Services;
use crate::raft::transport::MAX_BATCH_BYTES;

/// Longest request to the `Credentials` service, which callers without a certificate can reach.
const MAX_CREDENTIALS_BYTES: usize = 64 << 10;

/// Serves on `listener` until `closed` completes.
pub(super) fn serve(
    config: &NodeConfig,
    listener: TcpListener,
    services: Services,
    closed: oneshot::Receiver<()>,
) -> io::Result<JoinHandle<Result<(), tonic::transport::Error>>> {
    listener.set_nonblocking(true)?;
    let tls = services.tls().clone();
    let incoming = tls.incoming(tokio::net::TcpListener::from_std(listener)?);
    let way = {
        let services = services.clone();
        Way::new(move || services.other_leader()).with_tls(tls.clone())
    };
    let check = {
        let services = services.clone();
        InterceptorLayer::new(move |request| services.check_cluster(request))
    };
    let server = Server::builder()
        .layer(check)
        .layer(tls.guard())
        .layer(services.token_layer())
        .add_service(RaftServer::new(services.clone()).max_decoding_message_size(MAX_BATCH_BYTES))
        .add_service(Enrol::server(
            tls,
            Principal::member(config.role, config.id),
        ))
        // A gateway reports on all of its volumes in one message.
        .add_service(Relay::new(
            ControlServer::new(services.clone()).max_decoding_message_size(MAX_BATCH_BYTES),
            way.clone(),
        ))
        .add_service(
            RecoveryServer::new(services.clone()).max_decoding_message_size(MAX_BATCH_BYTES),
        )
        .add_service(RotationServer::new(services.clone()))
        .add_service(DisksServer::new(services.clone()))
        .add_service(MemberStatisticsServer::new(services.clone()))
        .add_service(proto_grpc::support::server())
        .add_service(services.prober().server())
        .add_service(Relay::new(LinksServer::new(services.clone()), way.clone()))
        .add_service(Relay::new(AccessServer::new(services.clone()), way.clone()))
        .add_service(Relay::new(
            ApiTokensServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(EventsServer::new(services.clone()), way.clone()))
        .add_service(Relay::new(
            NotifiersServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(HostsServer::new(services.clone()), way.clone()))
        .add_service(Relay::new(
            ReservationsServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(
            PartnersServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(
            LibraryServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(
            SnapshotsServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(
            BackupsServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(RemoteServer::new(services.clone()), way.clone()))
        .add_service(Relay::new(
            HealingServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(
            MembershipServer::new(services.clone()),
            way.clone(),
        ))
        .add_service(Relay::new(
            CredentialsServer::new(services.clone())
                .max_decoding_message_size(MAX_CREDENTIALS_BYTES),
            way.clone(),
        ))
        .add_service(Relay::new(AdminServer::new(services), way))
        .serve_with_incoming_shutdown(incoming, async {
            let _ = closed.await;
        });
    Ok(tokio::spawn(server))
}

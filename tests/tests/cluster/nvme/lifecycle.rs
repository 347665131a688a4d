//! A volume of an earlier release changes to NVMe/TCP, and keeps it through disaster recovery.

use super::*;
use crate::upgrade::{finish_upgrade, fixture_images, unpack_fixture};

async fn check_every_byte(portal: SocketAddr, image: &[u8]) -> Result<[u8; 16], String> {
    let controller = Controller::connect(portal, &options("tank"))
        .await
        .map_err(|error| error.to_string())?;
    let found = controller
        .read(0, (image.len() / 512) as u32)
        .await
        .map_err(|error| error.to_string())?;
    assert!(found == image);
    Ok(controller.namespace().nguid)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nvme_needs_the_finished_upgrade_and_survives_the_loss_of_the_quorum() {
    let Some(cluster) = unpack_fixture("0.3.0") else {
        return;
    };
    let config = cluster.home("gateway-1/gateway.toml");
    let port = free_ports(2);
    let old = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        config,
        format!(
            "nvme_port = {}\nnvme_discovery_port = {port}\n{old}",
            port + 1
        ),
    )
    .unwrap();
    cluster.dev_up(&[]);
    cluster.wait_in_sync("tank");
    for line in [
        "create-volume new --size 8MiB --protocol nvme",
        "export-volume tank --protocol nvme",
    ] {
        refused(&cluster, line, "needs-upgrade", "finish-upgrade");
    }
    assert_eq!(
        view(&cluster)
            .await
            .gateway(GATEWAYS[0])
            .unwrap()
            .nvme_portal,
        None,
        "old members could not store it"
    );

    // The gateway registers its portal without a restart.
    finish_upgrade(&cluster);
    let portal = portal(&cluster, GATEWAYS[0]).await;
    run(&cluster, "export-volume tank --protocol nvme");
    let [_, (_, image)] = fixture_images();
    let nguid = eventually("the volume", async || {
        check_every_byte(portal, &image).await
    })
    .await;
    assert_eq!(
        discovered(SocketAddr::new(portal.ip(), port), &options("tank")).await,
        [(nqn("tank"), portal)]
    );

    let opened = || cluster.log(GATEWAYS[0]).matches("session opened").count();
    let before = opened();
    for part in ["node-1", "witness-1", "witness-2"] {
        cluster.kill(part);
    }
    run(&cluster, "recover-cluster --force");
    wait_for("the gateway to open a new session", || {
        (opened() > before).then_some(())
    });
    assert_eq!(
        eventually("the recovered volume", async || check_every_byte(
            portal, &image
        )
        .await)
        .await,
        nguid
    );
}

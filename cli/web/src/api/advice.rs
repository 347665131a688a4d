//! Words an error's next step for the REST API. No other module turns a [`NextStep`] into routes
//! and fields.
//!
//! If the API has no route for a step, the advice says what the cluster's operator must do.

use proto_cluster::cluster::{NextStep, Objects, RequestSetting, short_id};

pub(super) fn words(step: &NextStep) -> String {
    use NextStep::*;

    match step {
        Retry => "check GET /api/v1/status, then repeat the request".into(),
        RemoveCause => "the request fails until this cause is removed".into(),
        CheckStatus => "GET /api/v1/status shows the cluster's problems".into(),
        CheckQuorum { .. } => "check the members with GET /api/v1/status, then repeat the request".into(),
        CheckClusterFile => "the operator must correct the members in this server's cluster file".into(),
        CorrectRequest => "correct the request; GET /api/v1/openapi.json describes it".into(),
        CorrectSetting { setting } => match setting {
            RequestSetting::LockEnd => "correct keep_until_unix_ms".into(),
            RequestSetting::Interval => "correct every_ms".into(),
            RequestSetting::Retention => "correct keep_last, keep_hourly, keep_daily or keep_weekly".into(),
            RequestSetting::JobLimit => "send a higher limit".into(),
        },
        ChooseName => "choose another name, or delete the old one first".into(),
        List { objects, volume } => match route(*objects, volume.as_deref()) {
            Some(route) => format!("GET /api/v1{route} lists them"),
            None => "the operator can list them".into(),
        },
        RemoveSome { objects: Objects::Jobs } => "wait, or cancel some with POST /api/v1/jobs/{job}/cancel".into(),
        RemoveSome { objects } => match route(*objects, None) {
            Some(route) => format!("some must be removed first; GET /api/v1{route} lists them"),
            None => "the operator must remove some first".into(),
        },

        UseAdminIdentity => "the operator must give this server an admin identity".into(),
        UseOtherToken => "send `Authorization: Bearer SECRET`, with a valid token whose role allows this".into(),
        RaiseQuota { token } => format!(
            "free some of the quota, or ask the operator to raise the quota of token {token}; GET /api/v1/whoami \
             shows its quotas and their use"
        ),
        GetJoinToken | Rejoin => "the operator must join the host with a new join token".into(),
        AddAdmin => "the operator must create another admin first".into(),
        EnableTls => "the operator must enable TLS".into(),
        SetClock => "the operator must correct the host's clock".into(),

        FinishUpgrade => "the operator must upgrade every member; POST /api/v1/finish-upgrade then enables it".into(),
        UpgradeGateway { gateway } => {
            format!("the operator must upgrade {gateway}, unless another gateway exports the volume")
        }
        UpgradeVolume { volume } => format!("an admin must first send POST /api/v1/volumes/{volume}/upgrade"),

        FreeSpace { can_shrink: true } => {
            "send a smaller size_bytes, or delete volumes; GET /api/v1/capacity shows the free space".into()
        }
        FreeSpace { can_shrink: false } => {
            "delete snapshots or volumes; GET /api/v1/capacity shows the free space".into()
        }
        StartNodes => "the operator must start the storage nodes; GET /api/v1/nodes shows them".into(),
        StartNode { node } => format!("the operator must start {node}"),
        ShowNode { node } => format!("GET /api/v1/pools shows the pools of {node}"),
        AddNodes { replicas: None } => "the operator must add a storage node".into(),
        AddNodes { replicas: Some(count) } => {
            format!("set replicas to {count}, or ask the operator to add storage nodes")
        }
        MakeRoom { volume } => {
            format!("ask the operator to add a node, or lower replicas with PATCH /api/v1/volumes/{volume}")
        }
        LowerReplicas { volume, replicas } => {
            format!("first set replicas to {replicas} with PATCH /api/v1/volumes/{volume}")
        }
        UseMoreStripes => "set stripes to a higher number".into(),
        UseFewerStripes => "set stripes to a lower number".into(),
        UseLargerSize => "send a larger size_bytes, or none".into(),
        AwaitResize { volume, .. } => {
            format!("the volume grows when they answer; GET /api/v1/volumes/{volume} shows its size")
        }
        AwaitMoves { volume } => {
            format!("the volume then grows by itself; GET /api/v1/jobs/resize:{volume} shows the progress")
        }
        Widen { .. } => "ask for a smaller size, have the operator add a pool, or clone a snapshot with more stripes \
                         and flatten the clone"
            .into(),
        ResizeAsAdmin { volume } => format!("an admin must remove the cause, and resize volume {volume}"),
        Drain { node, .. } => format!("POST /api/v1/nodes/{node}/drain moves them"),
        EndMaintenance { node } => format!("first set enabled to false with PUT /api/v1/nodes/{node}/maintenance"),

        AddGateway | StartGateway => "ask the operator to start a gateway, or leave the volume unexported".into(),
        StartSecondGateway => "ask the operator to start another gateway, or leave out ha".into(),
        NameGateway => "name a gateway in the field gateway, or leave the volume unexported".into(),
        UseNvmeGateway => "use gateways for which GET /api/v1/gateways shows an nvme_portal".into(),
        SetPortal { gateway } => format!("the operator must give {gateway} a network portal"),
        DropFloatingIp { volume } => format!("set floating_ip to `none` with PUT /api/v1/volumes/{volume}/export"),
        MoveExports => "export its volumes elsewhere with PUT /api/v1/volumes/{volume}/export".into(),
        ReachGateway { volume } => {
            format!("repeat the request later, or first send DELETE /api/v1/volumes/{volume}/export")
        }

        Unexport { volume, gateway } => format!("DELETE /api/v1/volumes/{volume}/export closes it on {gateway}"),
        StartOwner { volume, gateway } => {
            format!("ask the operator to start {gateway}, or close it with DELETE /api/v1/volumes/{volume}/export")
        }
        AwaitClose => "wait until that program has closed it".into(),
        LogOut { volume } => {
            format!("unmount it and log out on that host; GET /api/v1/sessions shows who uses volume {volume}")
        }
        AllowInitiator { volume } => {
            format!("admit each initiator that needs it with PUT /api/v1/volumes/{volume}/access/{{initiator}}")
        }
        RevokeInitiator { initiator } => format!("first send DELETE /api/v1/volumes/{{volume}}/access/{initiator}"),
        CompleteVolume => "delete the volume, and restore or import it again".into(),

        AwaitLock => "wait until the lock has ended; no request lifts it".into(),
        DeleteWithSnapshots { .. } => "add ?with_snapshots=true to delete them too".into(),
        ChooseSnapshot => "choose another snapshot".into(),
        Flatten { volume } => format!("first send POST /api/v1/volumes/{volume}/flatten"),
        AwaitRestore { .. } => "wait for the restore; GET /api/v1/jobs shows its progress".into(),
        ChangeSchedule { volume } => format!("change backup_to with PUT /api/v1/volumes/{volume}/schedule"),

        AwaitJob { job } => format!("wait for it, or send POST /api/v1/jobs/{}/cancel", short_id(*job)),
        AddRepository { .. } => "the operator must give the repository to a running gateway".into(),
        NameRepository => "set repository to the one that its standby follows".into(),
        DeleteBackup => {
            "choose another backup; DELETE /api/v1/repositories/{repository}/backups/{backup} removes this one".into()
        }
        Promote { volume } => format!("POST /api/v1/volumes/{volume}/promote makes it usable"),
        Unprotect { volume } => {
            format!("an admin lifts that with PATCH /api/v1/volumes/{volume} and protect set to false")
        }
        FinishDemotion { volume } => {
            format!("repeat POST /api/v1/volumes/{volume}/demote, or promote the volume with force set to true")
        }
        ConfirmOverwrite { is_primary } => {
            let safe = if *is_primary { "demote it first" } else { "choose another name" };
            format!("{safe}, or set force to true, which snapshots and then overwrites it")
        }
    }
}

/// The route that lists the objects.
fn route(objects: Objects, volume: Option<&str>) -> Option<String> {
    Some(match (objects, volume) {
        (Objects::Volumes, _) => "/volumes".into(),
        (Objects::Snapshots, None) => "/snapshots".into(),
        (Objects::Snapshots, Some(volume)) => format!("/volumes/{volume}/snapshots"),
        (Objects::Initiators, _) => format!("/volumes/{}/access", volume.unwrap_or("{volume}")),
        (Objects::Sessions, _) => "/sessions".into(),
        (Objects::Nodes, _) => "/nodes".into(),
        (Objects::Gateways, _) => "/gateways".into(),
        (Objects::Repositories, _) => "/repositories".into(),
        (Objects::Jobs, _) => "/jobs".into(),
        (Objects::ApiTokens, _) => "/tokens".into(),
        (Objects::JoinTokens | Objects::Admins, _) => return None,
    })
}

//! Words an error's next step for Kubernetes users. No other module turns a [`NextStep`] into class
//! parameters.

use proto_cluster::cluster::{NextStep, Objects, RequestSetting};

pub(super) fn words(step: &NextStep) -> String {
    use NextStep::*;

    let operator = |task: &str| format!("md99's operator must {task}");
    match step {
        Retry | AwaitClose | AwaitResize { .. } | AwaitMoves { .. } | AwaitRestore { .. } | AwaitJob { .. } => {
            "Kubernetes will try again".into()
        }
        AwaitLock => "Kubernetes keeps trying, and succeeds once the lock has ended".into(),
        CorrectRequest => "check the claim and the parameters of its class".into(),
        CorrectSetting { setting: RequestSetting::Interval | RequestSetting::Retention } => {
            "correct the snapshot schedule in the StorageClass".into()
        }
        ChooseName => "another volume or snapshot in md99 has that name; recreate the Kubernetes object".into(),
        List { .. } => "it may have been deleted outside Kubernetes, or belong to another token".into(),
        RemoveSome { objects: Objects::Volumes } => "delete some PersistentVolumeClaims".into(),
        RemoveSome { objects: Objects::Snapshots } | DeleteWithSnapshots { .. } => {
            "delete some VolumeSnapshots first".into()
        }
        ChooseSnapshot => "use another VolumeSnapshot as the claim's dataSource".into(),

        UseOtherToken => "put a valid provisioner token into the driver's Secret".into(),
        RaiseQuota { token } => {
            format!("delete claims or VolumeSnapshots, or ask md99's operator to raise the quota of token {token}")
        }
        FreeSpace { can_shrink: true } => "request less storage, or delete claims or VolumeSnapshots".into(),
        FreeSpace { can_shrink: false } => "delete claims or VolumeSnapshots".into(),
        AddNodes { replicas: Some(count) } | LowerReplicas { replicas: count, .. } => {
            format!("use a class whose parameter replicas is at most {count}")
        }
        AddNodes { replicas: None } | MakeRoom { .. } => {
            "lower the class's parameter replicas, or ask md99's operator to add a node".into()
        }
        Widen { .. } => "request less storage, ask md99's operator to add a pool, or restore a VolumeSnapshot \
                         with a StorageClass that has a higher parameter stripes"
            .into(),
        UseMoreStripes => "use a StorageClass with a higher parameter stripes".into(),
        UseFewerStripes => "use a StorageClass with a lower parameter stripes".into(),
        UseLargerSize => "request at least the size of the claim's dataSource".into(),
        StartSecondGateway => {
            "use a StorageClass whose parameter ha is \"false\", or ask md99's operator for a second gateway".into()
        }
        UseNvmeGateway => {
            "use a StorageClass whose parameter protocol is iscsi, or ask md99's operator for an NVMe/TCP portal".into()
        }
        Unexport { .. } | LogOut { .. } | RevokeInitiator { .. } => {
            "stop the pods and the hosts that still use the volume".into()
        }

        FinishUpgrade => operator("upgrade every member, and then finish the upgrade"),
        UpgradeGateway { gateway } => operator(&format!("upgrade {gateway}")),
        UpgradeVolume { volume } => operator(&format!("upgrade the replicas of volume {volume}")),
        ResizeAsAdmin { volume } => operator(&format!("remove the cause, and resize volume {volume}")),
        Flatten { volume } => operator(&format!("flatten volume {volume}")),
        Unprotect { volume } => operator(&format!("turn off the protection of volume {volume}")),
        Promote { volume } | FinishDemotion { volume } => operator(&format!("promote volume {volume}")),
        StartNode { node: daemon } | StartOwner { gateway: daemon, .. } => operator(&format!("start {daemon}")),
        AddGateway | StartGateway | NameGateway => operator("start a gateway that is not remote"),
        SetPortal { gateway } => operator(&format!("give {gateway} a network portal")),
        CheckStatus | CheckQuorum { .. } | StartNodes | ShowNode { .. } | ReachGateway { .. } => {
            operator("check the cluster's status")
        }
        RemoveCause
        | CheckClusterFile
        | CorrectSetting { setting: RequestSetting::LockEnd | RequestSetting::JobLimit }
        | RemoveSome { .. }
        | UseAdminIdentity
        | GetJoinToken
        | Rejoin
        | AddAdmin
        | EnableTls
        | SetClock
        | Drain { .. }
        | EndMaintenance { .. }
        | DropFloatingIp { .. }
        | MoveExports
        | AllowInitiator { .. }
        | CompleteVolume
        | ChangeSchedule { .. }
        | AddRepository { .. }
        | NameRepository
        | DeleteBackup
        | ConfirmOverwrite { .. } => operator("remove this cause"),
    }
}

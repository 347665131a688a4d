//! Words an error's next step for the command line. No other module turns a [`NextStep`] into
//! commands and flags.

use std::sync::OnceLock;

use client_admin::admin::Error;
use proto_cluster::cluster::{NextStep, Objects, RequestSetting, short_id};

/// The command that this process runs.
static COMMAND: OnceLock<String> = OnceLock::new();

/// Records the command that this process runs, so that no advice sends the user to it.
pub fn set_command(name: &str) {
    _ = COMMAND.set(name.to_owned());
}

/// All advice of an error that ends this process's command.
pub(crate) fn for_error(error: &Error) -> Option<String> {
    match COMMAND.get() {
        Some(command) => after_failure_of(command, error),
        None => error.advice(words),
    }
}

/// An operation does not know its caller, so its advice may name `command` itself. With arguments,
/// that is another request, and stays.
fn after_failure_of(command: &str, error: &Error) -> Option<String> {
    let wording = if command == "status" {
        words_for_status
    } else {
        words
    };
    let advice = error.advice(wording)?;
    Some(advice.replace(&format!("`cluster {command}`"), "this command"))
}

/// Other commands leave the diagnosis to `status`, which fails only if no member answers it.
fn words_for_status(step: &NextStep) -> String {
    const START: &str = "start the nodes and witnesses, and check that this host reaches them";
    match step {
        NextStep::CheckQuorum { tried: Some(tried) } => format!("{START} (tried: {tried})"),
        NextStep::CheckQuorum { tried: None } | NextStep::CheckStatus | NextStep::Retry => {
            START.into()
        }
        other => words(other),
    }
}

/// The step in commands and flags.
pub fn words(step: &NextStep) -> String {
    use NextStep::*;

    match step {
        Retry => "check `cluster status`, then repeat the command".into(),
        RemoveCause => "remove the cause and repeat the command".into(),
        CheckStatus => "check `cluster status`".into(),
        CheckQuorum { tried } => {
            let tried = tried.as_ref().map(|tried| format!(" (tried: {tried})")).unwrap_or_default();
            format!("check the members and the leader with `cluster status`{tried}")
        }
        CheckClusterFile => "check the members in the file that --config or MD99_CONFIG names".into(),
        CorrectRequest => "see the command's --help".into(),
        CorrectSetting { setting } => match setting {
            RequestSetting::LockEnd => "correct --keep-until".into(),
            RequestSetting::Interval => "correct --every".into(),
            RequestSetting::Retention => "correct --keep-last, --keep-hourly, --keep-daily or --keep-weekly".into(),
            RequestSetting::JobLimit => "give a higher --limit".into(),
        },
        ChooseName => "choose another name, or delete the old one first".into(),
        List { objects, volume } => listing(*objects, volume.as_deref()),
        RemoveSome { objects } => removal(*objects).into(),

        UseAdminIdentity => "run this on a host with an admin identity (`cluster create-token --admin` gives one), or \
                             check the `tls` key of the file that --config or MD99_CONFIG names"
            .into(),
        UseOtherToken => "use another token; an admin makes one with `cluster create-api-token`".into(),
        RaiseQuota { token } => format!("raise the quota with `cluster set-api-token {token}`, or delete its volumes"),
        GetJoinToken => "get a new token with `cluster create-token`".into(),
        Rejoin => "empty its directory, then join with a new token".into(),
        AddAdmin => "add another with `cluster create-admin`".into(),
        EnableTls => "turn it on with `cluster enable-tls`".into(),
        SetClock => "correct the clock, for example with `timedatectl set-ntp true`".into(),

        FinishUpgrade => "upgrade every member, then run `cluster finish-upgrade`".into(),
        UpgradeGateway { gateway } => format!("upgrade {gateway}, or export the volume through another gateway"),
        UpgradeVolume { volume } => {
            format!("`cluster upgrade-volume {volume}` recreates them while the volume stays in use")
        }

        FreeSpace { can_shrink: true } => {
            "choose a smaller --size, or delete volumes; `cluster list-nodes` shows the pools".into()
        }
        FreeSpace { can_shrink: false } => {
            "delete snapshots or volumes, or add space; `cluster list-nodes` shows the pools".into()
        }
        StartNodes => "start the storage nodes: `cluster list-nodes` shows them".into(),
        StartNode { node } => format!("start {node} first"),
        ShowNode { node } => format!("see `cluster show-node {node}`"),
        AddNodes { replicas: None } => "add a node".into(),
        AddNodes { replicas: Some(count) } => {
            format!("add storage nodes, or ask for fewer copies: `--replicas {count}`")
        }
        MakeRoom { volume } => {
            format!("add a node, or lower the count with `cluster set-volume {volume} --replicas N`")
        }
        LowerReplicas { volume, replicas } => format!("run `cluster set-volume {volume} --replicas {replicas}` first"),
        UseMoreStripes => "use more --stripes".into(),
        UseFewerStripes => "use fewer --stripes".into(),
        UseLargerSize => "give a larger --size, or none".into(),
        AwaitResize { volume, size_bytes } => format!(
            "check `cluster status`; the volume grows when they answer, unless you withdraw the request with \
             `cluster resize-volume {volume} --size {size_bytes}`"
        ),
        AwaitMoves { volume } => {
            format!("the volume then grows by itself; `cluster list-jobs` shows the progress of resize:{volume}")
        }
        Widen { volume, .. } => format!(
            "choose a smaller --size, or add a pool; or spread a copy over more pools with `cluster create-snapshot {volume}@wide`, \
             `cluster clone-volume {volume}@wide NEW --stripes N --size SIZE` and `cluster flatten-volume NEW`"
        ),
        ResizeAsAdmin { volume } => {
            format!("an admin must look up the cause with `cluster events`, and run `cluster resize-volume {volume}`")
        }
        Drain { node, pool: None } => format!("move them with `cluster drain-node {node}`"),
        Drain { node, pool: Some(pool) } => format!("move them with `cluster drain-pool {node} {pool}`"),
        EndMaintenance { node } => format!("run `cluster maintenance {node} off` first"),

        AddGateway => "start one with `cluster gateway`, or pass --no-export".into(),
        StartGateway => {
            "start one (`cluster list-gateways` shows them), name one with --gateway, or pass --no-export".into()
        }
        StartSecondGateway => {
            "start another one (`cluster list-gateways` shows them), or leave out --ha; a share needs --no-ha".into()
        }
        NameGateway => {
            "run the command on a remote gateway's host, name one with --gateway, or pass --no-export".into()
        }
        UseNvmeGateway => "use gateways for which `cluster list-gateways` shows an NVMe/TCP portal".into(),
        SetPortal { gateway } => {
            format!("give {gateway} a network portal: run `cluster set-portal ADDRESS` on its host")
        }
        DropFloatingIp { volume } => format!("run `cluster export-volume {volume} --floating-ip none`"),
        MoveExports => "serve its volumes elsewhere (`cluster export-volume`, with --ha for a new partner), or unexport them".into(),
        ReachGateway { volume } => {
            format!("repeat this on the gateway's host, or run `cluster unexport-volume {volume}` first")
        }

        Unexport { volume, gateway } => format!("`cluster unexport-volume {volume}` closes it on {gateway}"),
        StartOwner { volume, gateway } => {
            format!("start {gateway}, or close the volume with `cluster unexport-volume {volume}`")
        }
        AwaitClose => "wait until that program has closed it".into(),
        LogOut { volume } => format!("unmount it there, and log out with `cluster disconnect-volume {volume}`"),
        AllowInitiator { volume } => {
            format!("run `cluster allow-initiator {volume} IQN` for each initiator that needs it")
        }
        RevokeInitiator { initiator } => format!("revoke {initiator} first"),
        CompleteVolume => {
            "repeat `cluster import-image`, restore the backup again, or serve it as it is with `cluster export-volume \
             --force`"
                .into()
        }

        AwaitLock => "wait until the lock has ended; no command lifts it".into(),
        DeleteWithSnapshots { volume } => {
            format!("`cluster list-snapshots {volume}` lists them, and --with-snapshots deletes them too")
        }
        ChooseSnapshot => "choose another snapshot".into(),
        Flatten { volume } => format!("run `cluster flatten-volume {volume}` first"),
        AwaitRestore { volume } => format!("`cluster flatten-volume {volume}` waits for the end"),
        ChangeSchedule { volume } => format!("change that with `cluster set-schedule {volume}`"),

        AwaitJob { job } => format!("wait for it, or run `cluster cancel-job {}`", short_id(*job)),
        AddRepository { gateway } => {
            let start = gateway.as_ref().map(|gateway| format!("start {gateway}, or ")).unwrap_or_default();
            format!("{start}repeat `cluster add-repository` on the host of a running gateway that lacks it")
        }
        NameRepository => "name the one that its standby follows with --to".into(),
        DeleteBackup => "choose another backup, and remove this one with `cluster delete-backup`".into(),
        Promote { volume } => format!("`cluster promote-volume {volume}` makes it usable"),
        Unprotect { volume } => format!("`cluster set-volume {volume} --protect off` lifts the protection"),
        FinishDemotion { volume } => format!(
            "repeat `cluster demote-volume {volume}`, or resume service with `cluster promote-volume --force {volume}`"
        ),
        ConfirmOverwrite { is_primary: true } => {
            "run `cluster demote-volume` first, or wait for the promoted copy's first backup; --force snapshots and \
             then overwrites it"
                .into()
        }
        ConfirmOverwrite { is_primary: false } => {
            "choose another name; --force snapshots and then overwrites it".into()
        }
    }
}

fn listing(objects: Objects, volume: Option<&str>) -> String {
    let (command, noun) = match objects {
        Objects::Volumes => ("list-volumes", "volumes"),
        Objects::Snapshots => ("list-snapshots", "snapshots"),
        Objects::Initiators => ("show-volume", "initiators"),
        Objects::Sessions => ("list-sessions", "sessions"),
        Objects::Nodes => ("list-nodes", "nodes"),
        Objects::Gateways => ("list-gateways", "gateways"),
        Objects::Repositories => ("list-repositories", "repositories"),
        Objects::Jobs => ("list-jobs", "jobs"),
        Objects::ApiTokens => ("list-api-tokens", "tokens"),
        Objects::JoinTokens => ("list-tokens", "tokens"),
        Objects::Admins => ("list-admins", "admins"),
    };
    let argument = volume
        .map(|volume| format!(" {volume}"))
        .unwrap_or_default();
    format!("`cluster {command}{argument}` lists the {noun}")
}

fn removal(objects: Objects) -> &'static str {
    match objects {
        Objects::Volumes => "delete some with `cluster delete-volume`",
        Objects::Snapshots => "delete some with `cluster delete-snapshot`",
        Objects::Initiators => "revoke one first with `cluster revoke-initiator`",
        Objects::Sessions => "end some with `cluster disconnect-initiator`",
        Objects::Nodes => "remove one with `cluster remove-node`",
        Objects::Gateways => "remove one with `cluster remove-gateway`",
        Objects::Repositories => "remove one with `cluster remove-repository`",
        Objects::Jobs => "wait, or cancel some with `cluster cancel-job`",
        Objects::ApiTokens => "revoke one first with `cluster revoke-api-token`",
        Objects::JoinTokens => "revoke some with `cluster revoke-token`",
        Objects::Admins => "revoke some with `cluster revoke-admin`",
    }
}

#[cfg(test)]
mod tests {
    use client_admin::admin::ErrorKind;

    use super::*;

    fn after(command: &str, step: NextStep) -> String {
        after_failure_of(command, &ErrorKind::Failed.error("failed").step(step)).unwrap()
    }

    #[test]
    fn no_advice_names_the_command_that_failed() {
        let tried = Some("10.0.0.1:7400".to_owned());
        let unanswered = NextStep::CheckQuorum { tried };
        assert!(after("list-volumes", unanswered.clone()).contains("`cluster status`"));
        assert!(after("status", unanswered.clone()).ends_with("(tried: 10.0.0.1:7400)"));
        for step in [unanswered, NextStep::Retry, NextStep::CheckStatus] {
            let advice = after("status", step);
            assert!(advice.starts_with("start the nodes"), "{advice}");
        }
        assert_eq!(
            after("finish-upgrade", NextStep::FinishUpgrade),
            "upgrade every member, then run this command"
        );
    }
}

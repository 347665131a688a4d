//! `cluster recover-volume`.

use std::path::Path;

use clap::Args;
use serde_json::json;

use crate::config::Cluster;
use crate::failure::{ErrorKind, Outcome};
use crate::render;

/// `cluster recover-volume`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The volume
    name: String,
    /// Apply the recovery; without this flag, only list the data at risk
    #[arg(long)]
    force: bool,
}

/// `cluster recover-volume`.
///
/// # Errors
/// Always without `--force`, after listing the data at risk. With it, if the owner does not
/// complete the recovery.
pub async fn recover(config: Option<&Path>, args: RecoverArgs) -> Outcome {
    let admin = Cluster::find(config)?.admin();
    let name = &args.name;
    let at_risk = admin.data_at_risk(name).await?;
    if at_risk.is_empty() {
        render::line(format!(
            "volume {name} is not waiting for any replica: there is nothing to recover"
        ));
    }
    at_risk.iter().for_each(render::line);
    let recovered = args.force && admin.recover_volume(name).await?;
    render::result(&json!({"volume": name, "recovered": recovered, "at_risk": at_risk}));
    if !args.force {
        let next = format!(
            "bring the replicas back if you can; `cluster recover-volume {name} --force` continues without them"
        );
        return Err(ErrorKind::NeedsConfirmation
            .error(format!("volume {name}: nothing was done"))
            .next(next)
            .into());
    }
    if recovered {
        render::line(format!(
            "volume {name} continues without the unreachable replicas"
        ));
    }
    Ok(())
}

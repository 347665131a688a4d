//! Resumes a blocked volume without its unreachable replicas (R8).

use std::fmt;
use std::time::Duration;

use proto_base::limits::REGION_SIZE;
use proto_base::size;
use proto_cluster::cluster::{
    ClusterStatus, MirrorReport, NextStep, ReasonCode, ReplicaCondition, VolumeInfo,
};
use serde::Serialize;

use super::state::{self, Owner};
use super::{Admin, Change, Error, ErrorKind, Operation, Result, Step};

/// Timeout for the owner to complete a forced recovery.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// What a forced recovery may lose in one waiting mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DataAtRisk {
    /// The mirror's index in the stripe.
    pub mirror: usize,
    /// The owner's reason for waiting.
    pub waiting: String,
    pub waiting_code: Option<ReasonCode>,
    /// The node and pool of each replica that may hold writes, or good copies of blocks, that no
    /// other replica has.
    pub places: Vec<String>,
    /// The most data at risk. `None` if the owner has reached no in-sync replica, and so has no
    /// dirty bitmap.
    pub max_bytes: Option<u64>,
}

impl fmt::Display for DataAtRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mirror = self.mirror;
        let waiting = &self.waiting;
        let gone = self.places.join(" or ");
        let is_blocked = self.waiting_code == Some(ReasonCode::RegionsBlocked);
        let what = if is_blocked {
            "writes or good copies"
        } else {
            "writes"
        };
        write!(
            f,
            "mirror {mirror} is waiting: {waiting}\n  {what} that only {gone} holds may be lost"
        )?;
        match self.max_bytes {
            Some(bytes) => write!(f, ", in up to {} of it", size::show(bytes))?,
            None => write!(
                f,
                "; the amount is unknown, and may be everything written since the other replicas left"
            )?,
        }
        if is_blocked {
            write!(
                f,
                "\n  blocks that fail their checksums are accepted as they are, even if they are damaged"
            )?;
        }
        Ok(())
    }
}

impl Admin {
    /// What [`Self::recover_volume`] may lose.
    pub fn data_at_risk<'a>(&'a self, name: &'a str) -> Operation<'a, Vec<DataAtRisk>> {
        Box::pin(async move {
            let status = self.status_with_gateways().await?;
            Ok(at_risk(&status, state::kept_volume(&status, name)?))
        })
    }

    /// Makes the volume continue without its unreachable replicas, which may lose data. Returns
    /// false, and changes nothing, if its owner reports that it waits for none.
    pub fn recover_volume<'a>(&'a self, name: &'a str) -> Operation<'a, bool> {
        Box::pin(async move {
            let status = self.status_with_gateways().await?;
            let volume = state::kept_volume(&status, name)?;
            if at_risk(&status, volume).is_empty()
                && matches!(state::owner(&status, volume), Owner::Heard(_))
            {
                return Ok(false);
            }
            super::gateways::check_owner(&status, volume)?;
            let requested = self.control.recover_volume(volume.id).await;
            requested
                .map_err(|error| Error::control(&format!("recovering volume {name}"), &error))?;
            self.wait_applied(Change::Recovered { volume: name })
                .await?;
            Ok(true)
        })
    }

    pub(super) async fn wait_recovered(&self, name: &str) -> Result<ClusterStatus> {
        let mut poller = self.poller();
        loop {
            let status = poller.status().await?;
            let volume = state::kept_volume(&status, name)?;
            if volume.recover_unix_ms.is_none() && at_risk(&status, volume).is_empty() {
                return Ok(status);
            }
            if poller.waited() >= RECOVER_TIMEOUT {
                let session = state::owner_words(&status, volume);
                return Err(ErrorKind::TimedOut
                    .error(format!("volume {name}: the recovery was requested but has not completed ({session})"))
                    .next("the owner applies it once it has the volume open")
                    .step(NextStep::CheckStatus));
            }
            poller.progress.report_volume(name, Step::Recovering);
        }
    }
}

fn at_risk(status: &ClusterStatus, volume: &VolumeInfo) -> Vec<DataAtRisk> {
    let (Owner::Heard(session) | Owner::Silent(Some(session))) = state::owner(status, volume)
    else {
        return Vec::new();
    };
    let of_mirror = |report: &MirrorReport| {
        let waiting = report.waiting.clone()?;
        let mirror = volume
            .mirrors
            .iter()
            .position(|mirror| mirror.id == report.mirror)?;
        let set = &volume.mirrors[mirror].in_sync;
        // A blocked region also waits for stale replicas, which may verify its blocks (R10).
        let is_blocked = report.waiting_code == Some(ReasonCode::RegionsBlocked);
        let gone = report.replicas.iter().filter(|r| {
            let is_gone = matches!(
                r.condition,
                ReplicaCondition::Missing | ReplicaCondition::Refused
            );
            // An awaited replica may be reachable and still lack the blocked writes.
            set.awaited.contains(&r.replica)
                || is_gone && (is_blocked || set.members.contains(&r.replica))
        });
        let places: Vec<String> = gone
            .map(|r| state::place_of(&status.view, volume, r.replica))
            .collect();
        let max_bytes =
            (report.dirty_regions > 0).then(|| report.dirty_regions.saturating_mul(REGION_SIZE));
        // A mirror that only waits for more replicas has no data at risk, and recovery cannot
        // unblock it.
        (!places.is_empty()).then_some(DataAtRisk {
            mirror,
            waiting,
            waiting_code: report.waiting_code,
            places,
            max_bytes,
        })
    };
    session
        .report
        .mirrors
        .iter()
        .filter_map(of_mirror)
        .collect()
}

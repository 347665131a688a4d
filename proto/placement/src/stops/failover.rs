//! Whether a volume's partner can take over.

use proto_cluster::cluster::{ClusterStatus, Reason, ReasonCode, VolumeInfo};

/// A gateway or owner counts as silent after this long without contact. It normally renews every
/// second.
pub const SILENT_AFTER_MS: u64 = 3_500;

/// Whether the leader has heard from the gateway recently.
pub fn is_gateway_up(status: &ClusterStatus, name: &str) -> bool {
    let gateway = status.gateways.iter().find(|gateway| gateway.name == name);
    let heard = gateway.and_then(|gateway| gateway.heard_unix_ms);
    heard.is_some_and(|heard| status.now_unix_ms.saturating_sub(heard) < SILENT_AFTER_MS)
}

/// The reason for a volume whose owner or partner the leader does not hear.
pub fn silent(role: &str, gateway: &str) -> Reason {
    let cause = format!("its {role} {gateway} is silent");
    Reason::new(ReasonCode::GatewaySilent, cause).with_next(format!("start {gateway}"))
}

/// The partner that could serve the volume or share now.
///
/// # Errors
/// The reason why there is none.
pub fn ready_partner<'a>(
    status: &ClusterStatus,
    volume: &'a VolumeInfo,
) -> Result<&'a str, Reason> {
    let Some(partner) = volume.partner() else {
        return Err(Reason::new(ReasonCode::NoGateway, "it has no partner"));
    };
    if !is_gateway_up(status, partner) {
        return Err(silent("partner", partner));
    }
    if volume.share().is_some() {
        let Some(faults) = status.share_host_faults(partner) else {
            let cause = format!("{partner} has not reported on its host");
            return Err(Reason::new(ReasonCode::HostUnreported, cause));
        };
        if let Some(fault) = faults.first() {
            return Err((*fault).clone());
        }
    }
    // A partner links to the owner only once it has the volume's key.
    let is_encrypted = volume.options.encryption.is_encrypted();
    let Some(session) = status.session(volume) else {
        if is_encrypted {
            let cause = format!("its owner has not reported whether {partner} has the key");
            return Err(Reason::new(ReasonCode::PartnerUnlinked, cause));
        }
        return Ok(partner);
    };
    let mut warnings = session.report.warning_reasons();
    match warnings.find(|it| it.code == ReasonCode::PartnerUnlinked) {
        None => Ok(partner),
        Some(unlinked) if is_encrypted => Err(Reason {
            cause: format!("{}, and may lack the key", unlinked.cause),
            ..unlinked
        }),
        Some(unlinked) => Err(unlinked),
    }
}

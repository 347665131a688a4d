//! The flags that choose a volume's owner and partner.

use clap::Args;
use client_admin::admin::{GatewayRequest, PartnerRequest};

use crate::failure::{Failure, Outcome};

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Gateways {
    /// The gateway to export it from; a second one becomes the partner
    /// [default: a running gateway that this host can reach, with the fewest exports]
    #[arg(long)]
    gateway: Vec<String>,
    /// Also export it from a partner gateway, which takes over if the owner is lost
    #[arg(long)]
    ha: bool,
}

/// What becomes of a volume's partner if the flags ask for none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingPartner {
    Keep,
    /// `--no-ha`.
    Drop,
}

impl Gateways {
    /// Checks what needs no cluster.
    pub(crate) fn check(&self, existing: ExistingPartner) -> Outcome {
        match &self.gateway[..] {
            [_, _, _, ..] => Err(Failure::usage(
                "a volume has at most two gateways: give --gateway once or twice",
            )),
            [owner, partner] if owner == partner => Err(Failure::usage(format!(
                "--gateway names {owner} twice: the partner must be another gateway"
            ))),
            [_, _] if existing == ExistingPartner::Drop => Err(Failure::usage(
                "--no-ha leaves one gateway: give --gateway at most once",
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn request(&self, existing: ExistingPartner) -> GatewayRequest {
        let partner = match self.gateway.get(1) {
            Some(named) => PartnerRequest::Named(named.clone()),
            None if self.ha => PartnerRequest::Any,
            None if existing == ExistingPartner::Drop => PartnerRequest::Drop,
            None => PartnerRequest::Keep,
        };
        GatewayRequest {
            owner: self.gateway.first().cloned(),
            partner,
            preferred: Vec::new(),
        }
    }
}

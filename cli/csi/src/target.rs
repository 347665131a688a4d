//! What a worker needs to log in to a volume. The controller passes it as the publish context,
//! which is not secret.

use cli_api::exports::{Connection, PortalRole};
use proto_cluster::cluster::Protocol;
use tonic::Status;
use uuid::Uuid;

use crate::{Answer, Map};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub protocol: Protocol,
    /// The IQN or NQN.
    pub name: String,
    /// The volume's id, which its disk reports as the serial number or the NGUID.
    pub id: Uuid,
    pub portals: Vec<Portal>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portal {
    /// `HOST:PORT`.
    pub address: String,
    /// The portal group tag.
    pub tag: u16,
}

impl Target {
    /// With one gateway, a floating address replaces the gateway's own.
    pub fn of(connection: Connection) -> Self {
        let (floating, fixed): (Vec<_>, Vec<_>) = connection
            .portals
            .into_iter()
            .partition(|it| it.role == PortalRole::Floating);
        let portals = if fixed.len() == 1 && floating.len() == 1 {
            floating
        } else {
            fixed
        };
        Self {
            protocol: connection.protocol.into(),
            name: connection.nqn.unwrap_or(connection.iqn),
            id: connection.serial,
            portals: portals
                .into_iter()
                .map(|portal| Portal {
                    address: portal.address,
                    tag: portal.tag,
                })
                .collect(),
        }
    }
}

/// Whether a target's name ends with the name of this volume.
pub fn is_of_volume(target: &str, volume: &str) -> bool {
    target
        .rsplit_once(':')
        .is_some_and(|(_, name)| name.eq_ignore_ascii_case(volume))
}

/// A volume as it is attached to one worker. Kubernetes stores it, so later drivers must still read
/// this form.
#[derive(Debug, PartialEq, Eq)]
pub struct Attachment {
    pub target: Target,
    /// The gateways refuse this worker's writes.
    pub read_only: bool,
    /// The volume was already in use when it was attached, so the worker need not ask whether it is
    /// blank.
    pub used: bool,
    /// Other readers wait until this worker has mounted the volume, which replays its journal.
    pub replays: bool,
}

impl Attachment {
    pub fn context(&self) -> Map {
        let portals: Vec<_> = self
            .target
            .portals
            .iter()
            .map(|Portal { address, tag }| format!("{address},{tag}"))
            .collect();
        let pairs = [
            ("protocol", self.target.protocol.to_string()),
            ("target", self.target.name.clone()),
            ("id", self.target.id.to_string()),
            ("portals", portals.join(" ")),
            ("readOnly", self.read_only.to_string()),
            ("used", self.used.to_string()),
        ];
        let mut context: Map = pairs
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        if self.replays {
            context.insert("replays".to_owned(), "true".to_owned());
        }
        context
    }

    pub fn parse(volume: &str, context: &Map) -> Answer<Self> {
        Self::read(context)
            .filter(|it| is_of_volume(&it.target.name, volume))
            .ok_or_else(|| {
                Status::invalid_argument(format!(
                    "the publish_context does not describe volume {volume}; attach it again"
                ))
            })
    }

    fn read(context: &Map) -> Option<Self> {
        let portal = |text: &str| {
            let (address, tag) = text.rsplit_once(',')?;
            Some(Portal {
                address: address.to_owned(),
                tag: tag.parse().ok()?,
            })
        };
        // The name becomes part of a path in open-iscsi's database.
        let is_name = |name: &&String| {
            name.chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-:".contains(c))
        };
        let target = Target {
            protocol: context.get("protocol")?.parse().ok()?,
            name: context.get("target").filter(is_name)?.clone(),
            id: context.get("id")?.parse().ok()?,
            portals: context
                .get("portals")?
                .split(' ')
                .map(portal)
                .collect::<Option<_>>()?,
        };
        Some(Self {
            target,
            read_only: context.get("readOnly")?.parse().ok()?,
            used: context.get("used")?.parse().ok()?,
            replays: context.contains_key("replays"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_round_trips_and_belongs_to_one_volume() {
        let portals = vec![
            Portal {
                address: "[fd00::8]:4420".into(),
                tag: 1,
            },
            Portal {
                address: "b:4420".into(),
                tag: 2,
            },
        ];
        let target = Target {
            protocol: Protocol::Nvme,
            name: "nqn.x:tank".into(),
            id: Uuid::new_v4(),
            portals,
        };
        let attachment = Attachment {
            target,
            read_only: true,
            used: false,
            replays: true,
        };
        assert_eq!(
            Attachment::parse("Tank", &attachment.context()).unwrap(),
            attachment
        );
        assert!(Attachment::parse("ank", &attachment.context()).is_err());
        assert!(Attachment::parse("tank", &Map::new()).is_err());
    }
}

//! The checks of values from the network that need no generated type. `proto_grpc::convert` has the
//! others.

use proto_base::id::{ClusterId, MirrorId, ReplicaId, VolumeId};
use uuid::Uuid;

use crate::cluster::{
    Applicant, MAX_HOST_WITNESSES, Refusal, RequestId, Role, TlsMode, TokenRole, address_host,
};

/// An invalid field in a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct BadMessage {
    /// The field's name.
    pub field: &'static str,
    /// What is wrong with it.
    pub why: String,
}

impl BadMessage {
    #[doc(hidden)]
    pub fn new(field: &'static str, why: impl ToString) -> Self {
        Self {
            field,
            why: why.to_string(),
        }
    }
}

impl From<BadMessage> for Refusal {
    fn from(bad: BadMessage) -> Self {
        Self::invalid(bad.field, bad.why)
    }
}

pub type Checked<T> = Result<T, BadMessage>;

/// Maximum length of a name in bytes.
pub const MAX_NAME: usize = 64;
/// Maximum length of an address, path or reason in bytes.
pub const MAX_TEXT: usize = 1024;

/// Checks a user-chosen name: 1 to [`MAX_NAME`] of a-z, A-Z, 0-9, `.`, `_` and `-`, starting with a
/// letter or digit. Such a name is safe in a path and in a shell command.
///
/// # Errors
/// What is wrong with it.
pub fn check_name(field: &'static str, name: &str) -> Checked<()> {
    if name.is_empty() {
        return Err(BadMessage::new(field, "is empty"));
    }
    if name.len() > MAX_NAME {
        return Err(BadMessage::new(
            field,
            format!("{} bytes, at most {MAX_NAME} are allowed", name.len()),
        ));
    }
    let word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if !name.chars().all(word) || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Err(BadMessage::new(
            field,
            format!(
                "{name:?} may have letters, digits, '.', '_' and '-' only, and begins with a letter or digit"
            ),
        ));
    }
    Ok(())
}

/// Reads the sixteen bytes of a UUID.
pub fn uuid(field: &'static str, bytes: &[u8]) -> Checked<Uuid> {
    Uuid::from_slice(bytes)
        .map_err(|_| BadMessage::new(field, format!("{} bytes where a UUID has 16", bytes.len())))
}

macro_rules! uuid_wire {
    ($($read:ident $type:ident),*) => {$(
        /// Reads the sixteen bytes of this identifier.
        ///
        /// # Errors
        /// The length is not sixteen.
        pub fn $read(field: &'static str, bytes: &[u8]) -> Checked<$type> {
            uuid(field, bytes).map($type)
        }
    )*};
}
uuid_wire!(cluster_id ClusterId, volume_id VolumeId, mirror_id MirrorId, replica_id ReplicaId);

/// Refuses a message that lacks a required field.
pub fn need<T>(field: &'static str, value: Option<T>) -> Checked<T> {
    value.ok_or_else(|| BadMessage::new(field, "is missing"))
}

/// Maximum length of an applicant's key in bytes.
const MAX_KEY: usize = 128;
/// Maximum length of a host label or an address in bytes: a DNS name and a port.
const MAX_HOST: usize = 260;

fn printable(field: &'static str, text: &str, most: usize) -> Checked<()> {
    if (1..=most).contains(&text.len()) && text.chars().all(|c| c.is_ascii_graphic()) {
        Ok(())
    } else {
        Err(BadMessage::new(
            field,
            format!("must have 1 to {most} printable characters and no spaces"),
        ))
    }
}

fn check_address(field: &'static str, addr: &str) -> Checked<()> {
    printable(field, addr, MAX_HOST)?;
    let host = address_host(addr);
    let has_port = addr
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<std::num::NonZeroU16>().is_ok());
    let is_host = match host.parse::<std::net::IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => {
            !host.is_empty()
                && host
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
        }
    };
    if has_port && is_host {
        Ok(())
    } else {
        Err(BadMessage::new(
            field,
            format!("{addr:?} is not a HOST:PORT that other members can reach"),
        ))
    }
}

impl Applicant {
    /// Checks the rules that do not depend on the cluster's state.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn check(&self) -> Checked<()> {
        printable("join key", &self.key, MAX_KEY)?;
        self.host
            .iter()
            .try_for_each(|host| printable("host", host, MAX_HOST))?;
        let has_node = self.members.iter().any(|member| member.role == Role::Node);
        if self.members.len() > if has_node { 1 } else { MAX_HOST_WITNESSES } {
            let why = format!(
                "a host joins with one storage node, or with at most {MAX_HOST_WITNESSES} witnesses"
            );
            return Err(BadMessage::new("members", why));
        }
        for member in &self.members {
            check_name("member name", &member.name)?;
            check_address("control address", &member.control_addr)?;
            match member.role {
                Role::Node => check_address("data address", &member.data_addr)?,
                Role::Witness if member.data_addr.is_empty() => {}
                Role::Witness => return Err(BadMessage::new("data address", "a witness has none")),
            }
        }
        Ok(())
    }
}

/// The message that carries a [`RequestId`].
pub trait RequestIdMessage {
    /// # Errors
    /// The id is not a UUID.
    fn check(self) -> Checked<RequestId>;
}

impl<P: RequestIdMessage> TryFrom<Option<P>> for RequestId {
    type Error = BadMessage;
    fn try_from(message: Option<P>) -> Checked<Self> {
        message
            .ok_or_else(|| BadMessage::new("request id", "is missing"))?
            .check()
    }
}

/// Converts an enum to and from the numbers in `security.proto`.
macro_rules! wire_enum {
    ($name:ident, $field:literal, [$($variant:ident = $number:literal),*]) => {
        impl From<$name> for i32 {
            fn from(value: $name) -> Self {
                match value { $($name::$variant => $number),* }
            }
        }
        impl TryFrom<i32> for $name {
            type Error = BadMessage;
            fn try_from(value: i32) -> Checked<Self> {
                match value {
                    $($number => Ok(Self::$variant),)*
                    _ => Err(BadMessage::new($field, "is not one of the known values")),
                }
            }
        }
    };
}
wire_enum!(TokenRole, "token role", [Node = 1, Client = 2]);
wire_enum!(
    TlsMode,
    "TLS mode",
    [Off = 1, Accept = 2, Dial = 3, Required = 4]
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_unsafe_in_a_path_are_refused() {
        for good in ["tank", "a", "node-1", "A.b_c"] {
            assert_eq!(check_name("name", good), Ok(()), "{good}");
        }
        for bad in ["", "..", "-a", "a/b", "a b", "ä", &"x".repeat(65)] {
            assert!(check_name("name", bad).is_err(), "{bad}");
        }
    }
}

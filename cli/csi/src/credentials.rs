//! The credentials in the Kubernetes Secret of a StorageClass.

use proto_cluster::cluster::{Chap, ChapIdentity, ChapSecret, Protocol, chap_user};
use tonic::Status;

use crate::encryption::SECRET_KEY;
use crate::{Answer, Map};

const KEYS: [&str; 6] = [
    "chapUser",
    "chapSecret",
    "mutualChapUser",
    "mutualChapSecret",
    "dhchapSecret",
    "dhchapControllerSecret",
];

/// The credentials for a protocol, or `None` if the class has no Secret or one with only an
/// encryption key. Any other Secret that lacks them is refused, because the volume would silently
/// go without authentication.
pub fn parse(secrets: &Map, protocol: Protocol) -> Answer<Option<Chap>> {
    if secrets.keys().all(|key| key == SECRET_KEY) {
        return Ok(None);
    }
    read(secrets, protocol).map(Some)
}

fn unusable(why: String) -> Status {
    Status::invalid_argument(format!("the StorageClass's Secret is not usable: {why}"))
}

fn read(secrets: &Map, protocol: Protocol) -> Answer<Chap> {
    if let Some(key) = secrets
        .keys()
        .find(|key| *key != SECRET_KEY && !KEYS.contains(&key.as_str()))
    {
        return Err(unusable(format!(
            "the key {key:?} is unknown; the keys are {}, {SECRET_KEY}",
            KEYS.join(", ")
        )));
    }
    let value = |key: &str| secrets.get(key).filter(|value| !value.is_empty());
    let lacks = |key: &str| {
        unusable(format!(
            "it has no {key}, which a volume with the protocol {protocol} needs"
        ))
    };
    let secret = |key: &str| match value(key) {
        // open-iscsi's records cannot hold white space.
        Some(text) if text.contains(char::is_whitespace) => {
            Err(unusable(format!("{key} has a space or a line break")))
        }
        Some(text) => ChapSecret::new(text)
            .map(Some)
            .map_err(|why| unusable(format!("{key}: {why}"))),
        None => Ok(None),
    };
    let identity = |user_key: &str, secret: ChapSecret| {
        let user = chap_user(value(user_key).ok_or_else(|| lacks(user_key))?).map_err(unusable)?;
        Ok::<_, Status>(ChapIdentity { user, secret })
    };
    match protocol {
        Protocol::Iscsi => Ok(Chap {
            initiator: identity(
                "chapUser",
                secret("chapSecret")?.ok_or_else(|| lacks("chapSecret"))?,
            )?,
            target: secret("mutualChapSecret")?
                .map(|secret| identity("mutualChapUser", secret))
                .transpose()?,
        }),
        Protocol::Nvme => {
            let host = secret("dhchapSecret")?.ok_or_else(|| lacks("dhchapSecret"))?;
            Chap::dhchap(host, secret("dhchapControllerSecret")?).map_err(unusable)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_that_would_not_authenticate_is_refused_without_quoting_it() {
        let parsed = |pairs: &[(&str, &str)], protocol| {
            parse(
                &pairs
                    .iter()
                    .map(|(key, value)| (key.to_string(), value.to_string()))
                    .collect(),
                protocol,
            )
        };
        let good = [("chapUser", "k"), ("chapSecret", "0123456789ab")];
        assert_eq!(parsed(&[], Protocol::Iscsi).unwrap(), None);
        assert_eq!(parsed(&[(SECRET_KEY, "k")], Protocol::Iscsi).unwrap(), None);
        assert_eq!(
            parsed(&good, Protocol::Iscsi)
                .unwrap()
                .unwrap()
                .initiator
                .user,
            "k"
        );
        assert!(
            parsed(&good, Protocol::Nvme)
                .unwrap_err()
                .message()
                .contains("dhchapSecret")
        );
        for bad in [
            ("chapsecret", "0123456789ab"),
            ("chapSecret", "0123456789ab\n"),
            ("chapSecret", "0123"),
        ] {
            assert!(
                !parsed(&[good[0], bad], Protocol::Iscsi)
                    .unwrap_err()
                    .message()
                    .contains("0123")
            );
        }
    }
}

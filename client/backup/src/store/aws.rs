//! Finds the endpoint, the region and the credentials of an S3 store as AWS's tools do: options
//! first, then the environment, then the profile in the shared files. The instance metadata service
//! is never a fallback.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use proto_base::text::printable;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{Error, Location};

/// How to reach an S3 store. Unset fields come from the environment and from AWS's shared files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// The URL of a store other than AWS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// Replaces `~/.aws/credentials`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<PathBuf>,
    /// PEM certificates to trust instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_bundle: Option<PathBuf>,
    /// Whether the bucket is in the path instead of the host name. By default it is, if there is an
    /// endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_style: Option<bool>,
    /// Takes the credentials from the EC2 instance metadata service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub instance_role: bool,
    /// Set by [`Self::resolve`]. It replaces all other fields, and contains secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolved: Option<Settings>,
}

impl Access {
    /// Reads the environment and the files now, so that another process needs neither. Blocks.
    ///
    /// # Errors
    /// [`Error::NoCredentials`] or [`Error::Invalid`].
    pub fn resolve(&self, location: &Location) -> Result<Self, Error> {
        if location.is_directory() {
            return Ok(self.clone());
        }
        Ok(Self {
            resolved: Some(resolve(self, &|name| std::env::var(name).ok())?),
            ..self.clone()
        })
    }

    /// Whether two [resolved](Self::resolve) settings send their requests to one server.
    pub fn has_endpoint_of(&self, other: &Self) -> bool {
        let endpoint = |access: &Self| access.resolved.as_ref()?.endpoint.clone();
        endpoint(self) == endpoint(other)
    }
}

/// Everything that a client needs, including its credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Starts with `http://` or `https://`, and does not end with a slash.
    pub(super) endpoint: Option<String>,
    pub(super) region: String,
    pub(super) ca_pem: Option<String>,
    pub(super) path_style: Option<bool>,
    pub(super) credentials: Credentials,
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings")
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Credentials {
    Static {
        key_id: String,
        secret: String,
        token: Option<String>,
    },
    InstanceRole {
        endpoint: Option<String>,
    },
}

/// One profile's settings. A nested setting is named like `s3.addressing_style`.
type Profile = BTreeMap<String, Zeroizing<String>>;

pub(super) fn resolve(
    access: &Access,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<Settings, Error> {
    if let Some(settings) = &access.resolved {
        return Ok(settings.clone());
    }
    let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
    let named = access.profile.clone().or_else(|| variable("AWS_PROFILE"));
    let name = named.as_deref().unwrap_or("default");
    let shared = |name: &str, file: &str| {
        variable(name)
            .map(PathBuf::from)
            .or_else(|| Some(Path::new(&variable("HOME")?).join(".aws").join(file)))
    };
    let config = read(
        shared("AWS_CONFIG_FILE", "config").as_deref(),
        Presence::Optional,
    )?;
    let credentials = match &access.credentials_file {
        Some(path) => read(Some(path), Presence::Required)?,
        None => read(
            shared("AWS_SHARED_CREDENTIALS_FILE", "credentials").as_deref(),
            Presence::Optional,
        )?,
    };
    let mut profile = section(&config, &format!("profile {name}"));
    if name == "default" {
        profile.append(&mut section(&config, name));
    }
    profile.append(&mut section(&credentials, name));
    if named.is_some() && profile.is_empty() {
        return Err(Error::Invalid(format!(
            "AWS profile {} does not exist on this host",
            printable(name)
        )));
    }
    let setting = |key: &str| profile.get(key).map(|value| value.to_string());
    let first = |option: &Option<String>, variables: &[&str], key: &str| {
        option
            .clone()
            .or_else(|| variables.iter().find_map(|name| variable(name)))
            .or_else(|| setting(key))
    };

    let services = section(
        &config,
        &format!("services {}", setting("services").unwrap_or_default()),
    );
    let endpoint = first(
        &access.endpoint,
        &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"],
        "",
    )
    .or_else(|| services.get("s3.endpoint_url").map(|url| url.to_string()))
    .or_else(|| setting("endpoint_url"));
    let region = first(
        &access.region,
        &["AWS_REGION", "AWS_DEFAULT_REGION"],
        "region",
    )
    .unwrap_or("us-east-1".into());
    check_no_comment("the region", Some(&region))?;
    check_no_comment("the endpoint", endpoint.as_deref())?;
    if region.is_empty()
        || region.len() > 64
        || !region
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    {
        return Err(Error::Invalid(
            "invalid S3 region; use a name such as eu-west-1".into(),
        ));
    }
    let style = setting("s3.addressing_style").filter(|style| style != "auto");

    let credentials = if access.instance_role {
        let endpoint = first(
            &None,
            &["AWS_EC2_METADATA_SERVICE_ENDPOINT"],
            "ec2_metadata_service_endpoint",
        );
        Credentials::InstanceRole {
            endpoint: endpoint.as_deref().map(check_endpoint).transpose()?,
        }
    } else {
        let from_environment = [
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
        ]
        .map(variable);
        let explicit = access.profile.is_some() || access.credentials_file.is_some();
        if !explicit && from_environment[..2].iter().any(Option::is_some) {
            static_credentials(from_environment, "the environment")?
        } else {
            let place = format!("profile {}", printable(name));
            let unsupported = [
                "role_arn",
                "credential_process",
                "sso_session",
                "sso_start_url",
            ];
            let names = [
                "aws_access_key_id",
                "aws_secret_access_key",
                "aws_session_token",
            ];
            let keys = names.map(setting);
            for (name, value) in names.iter().zip(&keys) {
                check_no_comment(&format!("{name} in {place}"), value.as_deref())?;
            }
            match unsupported.iter().find(|key| profile.contains_key(**key)) {
                Some(key) if keys[0].is_none() || *key == "role_arn" => {
                    return Err(Error::NoCredentials(format!(
                        "{place} uses {key}, which md99 does not support"
                    )));
                }
                _ => static_credentials(keys, &place)?,
            }
        }
    };
    let ca_bundle = access
        .ca_bundle
        .clone()
        .or_else(|| first(&None, &["AWS_CA_BUNDLE"], "ca_bundle").map(PathBuf::from));
    Ok(Settings {
        endpoint: endpoint.as_deref().map(check_endpoint).transpose()?,
        region,
        ca_pem: ca_bundle
            .map(|path| read(Some(&path), Presence::Required).map(|pem| pem.to_string()))
            .transpose()?,
        path_style: access.path_style.or(style.map(|style| style == "path")),
        credentials,
    })
}

/// A secret may contain `#` and `;`, so what looks like a comment is refused instead of removed.
fn check_no_comment(what: &str, value: Option<&str>) -> Result<(), Error> {
    let mut later_words = value.unwrap_or_default().split_whitespace().skip(1);
    if later_words.any(|word| word.starts_with(['#', ';'])) {
        return Err(Error::Invalid(format!(
            "{what} is followed by a comment, which would become part of the value; move it to a line of its own"
        )));
    }
    Ok(())
}

fn static_credentials(values: [Option<String>; 3], place: &str) -> Result<Credentials, Error> {
    // These become HTTP headers.
    if values
        .iter()
        .flatten()
        .any(|value| !value.chars().all(|c| c == ' ' || c.is_ascii_graphic()))
    {
        return Err(Error::Invalid(format!(
            "the S3 credentials in {place} contain a line break or another invalid character"
        )));
    }
    match values {
        [Some(key_id), Some(secret), token] => Ok(Credentials::Static {
            key_id,
            secret,
            token,
        }),
        [Some(_), None, _] => Err(Error::NoCredentials(format!(
            "{place} has an access key but no secret key"
        ))),
        [None, ..] => Err(Error::NoCredentials(format!("{place} has no access key"))),
    }
}

/// The error does not repeat the URL, which may contain a secret.
fn check_endpoint(url: &str) -> Result<String, Error> {
    let url = url.trim_end_matches('/');
    let rest = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"))
        .unwrap_or("");
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port),
        _ => (authority, "443"),
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let valid_host = match host.strip_circumfix('[', ']') {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        // A host whose last label is a number must be an IPv4 address.
        None if host
            .rsplit('.')
            .next()
            .is_some_and(|last| last.bytes().all(|c| c.is_ascii_digit())) =>
        {
            host.parse::<std::net::Ipv4Addr>().is_ok()
        }
        None => host.chars().all(is_plain),
    };
    let valid_port = port.parse::<u16>().is_ok() && !port.starts_with('+');
    if !valid_host
        || !valid_port
        || url.len() > 512
        || !path.chars().all(|c| is_plain(c) || c == '/')
    {
        return Err(Error::Invalid(
            "invalid S3 endpoint; use a URL such as https://s3.example.com:9000".into(),
        ));
    }
    Ok(url.into())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Required,
    /// A missing or inaccessible file counts as empty.
    Optional,
}

fn read(path: Option<&Path>, presence: Presence) -> Result<Zeroizing<String>, Error> {
    let Some(path) = path else {
        return Ok(Zeroizing::default());
    };
    match proto_base::typed::read(path) {
        Ok(text) => Ok(text.into()),
        // A service's sandbox may hide its home directory.
        Err(error)
            if presence == Presence::Optional
                && matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::PermissionDenied
                ) =>
        {
            Ok(Zeroizing::default())
        }
        Err(error) => Err(Error::Invalid(format!(
            "cannot read {}: {error}",
            path.display()
        ))),
    }
}

/// The settings of one section of an INI file in AWS's dialect.
fn section(text: &str, name: &str) -> Profile {
    let mut settings = Profile::new();
    let mut inside = false;
    let mut parent = None;
    for line in text
        .lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']))
    {
        if let Some((header, _)) = line
            .trim()
            .strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
        {
            inside = header.split_whitespace().eq(name.split_whitespace());
            parent = None;
        } else if let Some((key, value)) = line.split_once(['=', ':'])
            && inside
        {
            let key = key.trim().to_ascii_lowercase();
            let value = value.trim();
            if !line.starts_with([' ', '\t']) {
                parent = value.is_empty().then(|| key.clone());
            }
            if !value.is_empty() && !key.is_empty() {
                let key = parent
                    .as_ref()
                    .map_or(key.clone(), |parent| format!("{parent}.{key}"));
                settings.insert(key, value.to_owned().into());
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[default]\nregion = eu-west-1\n\n[profile lab]\n# a comment\nservices = local\ns3 =\n  \
        addressing_style = virtual\nregion=lab-1\n[services local]\ns3 =\n  endpoint_url = http://127.0.0.1:9000/\n\
        [profile sso]\nsso_session = company\n";
    const CREDENTIALS: &str = "[default]\naws_access_key_id = default-id\naws_secret_access_key = a=b\r\n\
        [lab]\naws_access_key_id = lab-id\naws_secret_access_key = c\n";
    const KEYS: [(&str, &str); 2] = [
        ("AWS_ACCESS_KEY_ID", "variable-id"),
        ("AWS_SECRET_ACCESS_KEY", "d"),
    ];

    fn resolved(access: &Access, variables: &[(&str, &str)]) -> Result<Settings, Error> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/config"), CONFIG).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), CREDENTIALS).unwrap();
        let all = [variables, &[("HOME", home.path().to_str().unwrap())]].concat();
        resolve(access, &|name| {
            all.iter()
                .find(|(other, _)| *other == name)
                .map(|(_, value)| value.to_string())
        })
    }

    fn key_id(settings: &Settings) -> &str {
        let Credentials::Static { key_id, .. } = &settings.credentials else {
            panic!("not static")
        };
        key_id
    }

    #[test]
    fn options_override_the_environment_which_overrides_the_files() {
        let from_files = resolved(&Access::default(), &[]).unwrap();
        assert_eq!(
            (key_id(&from_files), &*from_files.region),
            ("default-id", "eu-west-1")
        );
        let from_variables = resolved(
            &Access::default(),
            &[KEYS[0], KEYS[1], ("AWS_REGION", "x-1")],
        )
        .unwrap();
        assert_eq!(
            (key_id(&from_variables), &*from_variables.region),
            ("variable-id", "x-1")
        );
        let lab = resolved(
            &Access {
                profile: Some("lab".into()),
                ..Access::default()
            },
            &KEYS,
        )
        .unwrap();
        assert_eq!(
            (key_id(&lab), &*lab.region, lab.path_style),
            ("lab-id", "lab-1", Some(false))
        );
        assert_eq!(lab.endpoint.as_deref(), Some("http://127.0.0.1:9000"));
    }

    #[test]
    fn missing_credentials_are_refused_before_a_client_exists() {
        let no_home = ("HOME", "/nonexistent");
        for variables in [
            &[no_home][..],
            &[KEYS[0]],
            &[KEYS[1]],
            &[("AWS_PROFILE", "sso")],
            &[no_home, (KEYS[0].0, "")],
        ] {
            assert!(
                matches!(
                    resolved(&Access::default(), variables),
                    Err(Error::NoCredentials(_))
                ),
                "{variables:?}"
            );
        }
        let role = resolved(
            &Access {
                instance_role: true,
                ..Access::default()
            },
            &[no_home],
        )
        .unwrap();
        assert!(matches!(role.credentials, Credentials::InstanceRole { .. }));
    }

    #[test]
    fn invalid_settings_are_refused() {
        let endpoints = [
            "host:9000",
            "http://",
            "http://a:b@host",
            "http://host:70000",
            "http://a b",
            "http://1.2.3.999",
        ];
        let variables = endpoints.map(|url| ("AWS_ENDPOINT_URL", url));
        let others = [
            ("AWS_REGION", "a/b"),
            ("AWS_PROFILE", "absent"),
            ("AWS_SESSION_TOKEN", "a\nb"),
        ];
        for variable in variables.into_iter().chain(others) {
            let refused = resolved(&Access::default(), &[variable, KEYS[0], KEYS[1]]);
            assert!(matches!(refused, Err(Error::Invalid(_))), "{variable:?}");
        }
        assert_eq!(
            check_endpoint("https://[::1]/s3/").unwrap(),
            "https://[::1]/s3"
        );
    }

    #[test]
    fn trailing_comment_is_named_without_the_secret() {
        let with_secret = |line: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(
                &file,
                format!("[default] # lab\naws_access_key_id: id\naws_secret_access_key = {line}"),
            )
            .unwrap();
            resolved(
                &Access {
                    credentials_file: Some(file.path().into()),
                    ..Access::default()
                },
                &[],
            )
        };
        for line in ["hunter2 # old", "hunter2\t;old"] {
            let text = with_secret(line).unwrap_err().to_string();
            assert!(
                text.starts_with(
                    "aws_secret_access_key in profile default is followed by a comment"
                )
            );
            assert!(!text.contains("hunter2"));
        }
        assert_eq!(key_id(&with_secret("#a#b;c:d").unwrap()), "id");
    }
}

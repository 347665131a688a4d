//! The flags that say how to reach a backup repository. Its key and its credentials are never
//! arguments.

use std::path::{Path, PathBuf};

use clap::Args;
use client_backup::{Access, Key, Location, Past, Repository};
use client_gateway::gateway::RepositorySettings;

use crate::failure::{ErrorKind, Failure, Outcome};
use crate::time;

#[derive(Debug, Args)]
#[group(skip)]
pub struct RepositoryArgs {
    /// The repository's key: all bytes of this file, at least 32
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Read-only, with the deleted backups whose data is still there, as it is in an add-only copy
    #[arg(long)]
    with_deleted: bool,
    /// Read-only, as a versioned bucket was at this time: a duration ago such as 2h, a date, or a
    /// time such as 2031-01-31T12:00Z
    #[arg(long, value_name = "TIME", value_parser = time::past, conflicts_with = "with_deleted", help_heading = "S3")]
    as_of: Option<u64>,
    /// The URL of a store other than AWS [default: AWS_ENDPOINT_URL, or the profile's]
    #[arg(long, value_name = "URL", help_heading = "S3")]
    endpoint: Option<String>,
    /// The region [default: AWS_REGION, the profile's, or us-east-1]
    #[arg(long, value_name = "NAME", help_heading = "S3")]
    region: Option<String>,
    /// The profile in AWS's shared files [default: AWS_PROFILE, or default]
    #[arg(long, value_name = "NAME", help_heading = "S3")]
    profile: Option<String>,
    /// Read the credentials from this file instead of the environment or ~/.aws/credentials
    #[arg(long, value_name = "FILE", help_heading = "S3")]
    credentials_file: Option<PathBuf>,
    /// Trust the PEM certificates in this file instead of the system's [default: AWS_CA_BUNDLE]
    #[arg(long, value_name = "FILE", help_heading = "S3")]
    ca_bundle: Option<PathBuf>,
    /// Put the bucket in the path; this is the default with an endpoint
    #[arg(long, help_heading = "S3")]
    path_style: bool,
    /// Put the bucket in the host name; this is the default without an endpoint
    #[arg(long, conflicts_with = "path_style", help_heading = "S3")]
    virtual_hosted: bool,
    /// Take the credentials from the EC2 instance metadata service, which is otherwise never
    /// contacted
    #[arg(long, conflicts_with = "credentials_file", help_heading = "S3")]
    instance_role: bool,
}

impl RepositoryArgs {
    pub fn is_given(&self) -> bool {
        self.key_file.is_some() || self.has_store_options()
    }

    /// Whether a flag other than `--key-file` is given.
    pub fn has_store_options(&self) -> bool {
        self.past().is_some() || self.unresolved() != Access::default()
    }

    fn past(&self) -> Option<Past> {
        self.as_of
            .map(Past::as_of)
            .or(self.with_deleted.then_some(Past::WithDeleted))
    }

    /// The location that `text` names, in the view that the flags choose.
    pub fn location(&self, text: &str) -> Outcome<Location> {
        let location = parse_location(text)?;
        let Some(past) = self.past() else {
            return Ok(location);
        };
        location
            .with_past(past)
            .map_err(|error| Failure::from(error).of_kind(ErrorKind::Usage))
    }

    fn unresolved(&self) -> Access {
        Access {
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            profile: self.profile.clone(),
            credentials_file: self.credentials_file.clone(),
            ca_bundle: self.ca_bundle.clone(),
            path_style: (self.path_style || self.virtual_hosted).then_some(self.path_style),
            instance_role: self.instance_role,
            ..Access::default()
        }
    }

    /// The settings with their credentials, from the flags, the environment and AWS's files. Sends
    /// no request.
    pub fn access(&self, location: &Location) -> Outcome<Access> {
        let access = self.unresolved();
        if location.is_directory() && access != Access::default() {
            return Err(Failure::usage(format!(
                "{location} is a directory, so the options for S3 do not apply"
            ))
            .next("omit them, or write the location as s3://BUCKET/PREFIX"));
        }
        client_engine::crypt::forbid_core_dumps();
        Ok(access.resolve(location)?)
    }

    /// Opens an existing repository from this process.
    pub async fn open(&self, location: &Location) -> Outcome<Repository> {
        self.open_with(location, &self.access(location)?, None)
            .await
    }

    /// Like [`Self::open`], with a gateway's settings. `--key-file` replaces their key.
    pub async fn open_as_gateway(&self, settings: &RepositorySettings) -> Outcome<Repository> {
        let (location, key) = settings.parse()?;
        self.open_with(&location, settings.access(), key).await
    }

    async fn open_with(
        &self,
        location: &Location,
        access: &Access,
        default_key: Option<Key>,
    ) -> Outcome<Repository> {
        let key = self.key_file.as_deref().map(Key::from_file).transpose()?;
        let key = key.or(default_key);
        Ok(Repository::open(location, access, key.as_ref())
            .await?
            .without_sentinels())
    }
}

/// Parses `s3://BUCKET/PREFIX` or a directory, which may be relative. It is no clap parser, because
/// clap would repeat a URL that contains a secret.
fn parse_location(text: &str) -> Outcome<Location> {
    let parsed = if text.contains("://") || text.is_empty() {
        text.parse::<Location>()
    } else {
        let path = Path::new(text);
        let absolute = if path.is_absolute() {
            Ok(path.into())
        } else {
            path.canonicalize()
        };
        let absolute = absolute.or_else(|_| std::path::absolute(path));
        absolute
            .map_err(|error| Failure::path(path, "cannot find the directory", error))?
            .to_string_lossy()
            .parse()
    };
    parsed.map_err(|error| Failure::from(error).of_kind(ErrorKind::Usage))
}

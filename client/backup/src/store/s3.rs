//! A repository in an S3 bucket. `versions` reads it as it was at an earlier time.

mod pages;
mod versions;

use std::error::Error as _;
use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig,
};
use proto_base::text::printable;

pub(super) use self::versions::Versions;
use super::aws::{Credentials, Settings};
use super::responses::{Connector, NO_TOKEN};
use super::{Object, Store};
use crate::format::names::CONFIG;
use crate::{Error, Reply};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A request other than a pack's upload fails after this long without progress.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// A pack's upload shows no progress until it is complete. Three full packs need 0.7 Mbit/s to
/// finish in this time.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// Objects above this size get [`UPLOAD_TIMEOUT`].
const SMALL_OBJECT_BYTES: usize = 64 << 10;
/// A failing request is repeated this often, within about 5 s if the failures are immediate. The
/// job then decides.
const RETRIES: usize = 6;
/// An error repeats no more of the server's text.
const MAX_MESSAGE_CHARS: usize = 200;

pub(super) struct S3 {
    client: AmazonS3,
    uploader: AmazonS3,
    /// Set once the store has asked for checksums, as AWS does in a bucket with a default
    /// retention.
    checksummed: OnceLock<AmazonS3>,
    builder: AmazonS3Builder,
    options: ClientOptions,
    bucket: String,
    bucket_url: String,
    region: String,
    /// Empty, or ends with a slash.
    prefix: String,
    /// The endpoint, for messages.
    server: String,
}

impl S3 {
    pub fn new(bucket: &str, prefix: &str, settings: Settings) -> Result<Self, Error> {
        // AWS's certificates do not cover bucket names with dots.
        let path_style = settings
            .path_style
            .unwrap_or(settings.endpoint.is_some() || bucket.contains('.'));
        let plaintext = settings
            .endpoint
            .as_ref()
            .is_some_and(|url| url.starts_with("http://"));
        let backoff = BackoffConfig {
            init_backoff: Duration::from_millis(200),
            max_backoff: Duration::from_secs(4),
            base: 3.0,
        };
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&settings.region)
            .with_virtual_hosted_style_request(!path_style)
            // TLS already protects the payload.
            .with_unsigned_payload(!plaintext)
            .with_http_connector(Connector)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig {
                backoff,
                max_retries: RETRIES,
                retry_timeout: Duration::from_secs(20),
            });
        let endpoint = settings.endpoint.clone();
        let endpoint =
            endpoint.unwrap_or_else(|| format!("https://s3.{}.amazonaws.com", settings.region));
        let bucket_url = if path_style {
            format!("{endpoint}/{bucket}")
        } else {
            endpoint.replacen("://", &format!("://{bucket}."), 1)
        };
        if let Some(url) = &settings.endpoint {
            let host = url
                .split_once("://")
                .map_or("", |(_, rest)| rest.split([':', '/']).next().unwrap_or(""));
            if !path_style && (host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok())
            {
                return Err(Error::Invalid(
                    "an endpoint with an IP address needs path-style addresses".into(),
                ));
            }
            builder = builder.with_endpoint(if path_style {
                url.clone()
            } else {
                bucket_url.clone()
            });
        }
        // A builder without credentials asks the metadata service, so only the explicit option
        // leaves them out.
        builder = match &settings.credentials {
            Credentials::Static {
                key_id,
                secret,
                token,
            } => {
                let builder = builder
                    .with_access_key_id(key_id)
                    .with_secret_access_key(secret.as_str());
                token
                    .iter()
                    .fold(builder, |builder, token| builder.with_token(token.as_str()))
            }
            Credentials::InstanceRole { endpoint } => endpoint
                .iter()
                .fold(builder, AmazonS3Builder::with_metadata_endpoint),
        };

        let mut options = ClientOptions::new()
            .with_allow_http(plaintext)
            .with_no_system_certificates(plaintext || settings.ca_pem.is_some())
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_timeout(UPLOAD_TIMEOUT);
        if let Some(pem) = &settings.ca_pem {
            let certificates = Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default();
            if certificates.is_empty() {
                return Err(Error::Invalid(
                    "the CA bundle contains no PEM certificate".into(),
                ));
            }
            options = certificates
                .into_iter()
                .fold(options, ClientOptions::with_root_certificate);
        }
        Ok(Self {
            client: build(
                builder.clone(),
                options.clone().with_read_timeout(READ_TIMEOUT),
            )?,
            uploader: build(builder.clone(), options.clone())?,
            checksummed: OnceLock::new(),
            builder,
            options,
            bucket: bucket.into(),
            bucket_url,
            region: settings.region.clone(),
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
            server: settings
                .endpoint
                .unwrap_or_else(|| format!("S3 in {}", settings.region)),
        })
    }

    fn key(&self, path: &str) -> Result<Path, Error> {
        Path::parse(format!("{}{path}", self.prefix))
            .map_err(|error| Error::Invalid(printable(&error.to_string())))
    }

    /// `None` for an object outside the repository.
    fn object(&self, listed: &ObjectMeta) -> Option<Object> {
        Some(Object {
            path: listed.location.as_ref().strip_prefix(&self.prefix)?.into(),
            size: listed.size,
            unix_s: listed.last_modified.timestamp().try_into().unwrap_or(0),
        })
    }

    /// `object_store` does not expose a response, so S3's error code is taken from the XML in the
    /// error's text.
    fn classify(&self, path: &str, error: &object_store::Error) -> Error {
        let text = error.to_string();
        let code = element(&text, "Code").unwrap_or("");
        let cause = match element(&text, "Message") {
            Some(message) => shorten(&format!("{code}: {message}")),
            None => root_cause(error),
        };
        let cause = format!(
            "{}: {}",
            self.server,
            cause.trim_end_matches(['.', ' ', ':'])
        );
        let has_status = |status: &str| text.contains(&format!("status code: {status}"));
        match code {
            "NoSuchBucket" => Error::NoBucket(self.bucket.clone()),
            "RequestTimeTooSkewed" => Error::ClockSkew,
            "QuotaExceeded" | "XMinioStorageFull" | "XMinioAdminBucketQuotaExceeded" => {
                Error::Full(cause)
            }
            "ExpiredToken" | "InvalidToken" | "InvalidAccessKeyId" | "SignatureDoesNotMatch" => {
                Error::Denied(cause)
            }
            "RequestTimeout" | "IncompleteBody" | "BadDigest" | "XAmzContentSHA256Mismatch" => {
                Error::Unavailable(cause)
            }
            // B15: only the store's own answer says that an object is missing.
            "" if matches!(error, object_store::Error::NotFound { .. }) => {
                Error::Unavailable(format!(
                    "{}: status 404 without an S3 error; check the endpoint and any proxy",
                    self.server
                ))
            }
            _ if matches!(error, object_store::Error::NotFound { .. }) => {
                Error::Missing(path.into())
            }
            _ if has_status("507") => Error::Full(cause),
            _ if has_status("401") || has_status("403") => Error::Denied(cause),
            _ if has_status("400")
                || has_status("405")
                || text.contains("redirect without LOCATION") =>
            {
                Error::Invalid(format!("{cause}; check the endpoint and the region"))
            }
            _ if cause.contains("invalid peer certificate") => Error::Invalid(format!(
                "{cause}; pass the store's CA with --ca-bundle, and check the endpoint's name"
            )),
            _ => Error::Unavailable(cause),
        }
    }
}

fn build(builder: AmazonS3Builder, options: ClientOptions) -> Result<AmazonS3, Error> {
    builder
        .with_client_options(options)
        .build()
        .map_err(|error| invalid_settings(&error))
}

fn invalid_settings(error: &object_store::Error) -> Error {
    Error::Invalid(format!("invalid S3 settings: {}", root_cause(error)))
}

pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

fn root_cause(error: &object_store::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    shorten(
        &causes
            .last()
            .map_or_else(|| error.to_string(), ToString::to_string),
    )
}

fn shorten(text: &str) -> String {
    printable(&text.chars().take(MAX_MESSAGE_CHARS).collect::<String>())
}

impl Store for S3 {
    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> Reply<'a, ()> {
        Box::pin(async move {
            let client = if bytes.len() > SMALL_OBJECT_BYTES {
                &self.uploader
            } else {
                &self.client
            };
            let key = self.key(path)?;
            let mut written = self
                .checksummed
                .get()
                .unwrap_or(client)
                .put(&key, bytes.clone().into())
                .await;
            if written
                .as_ref()
                .is_err_and(|error| error.to_string().contains("Content-MD5"))
            {
                let builder = self
                    .builder
                    .clone()
                    .with_checksum_algorithm(Checksum::SHA256);
                let built = build(builder, self.options.clone())?;
                written = self
                    .checksummed
                    .get_or_init(|| built)
                    .put(&key, bytes.into())
                    .await;
            }
            match written.map_err(|error| self.classify(path, &error)) {
                Err(Error::Missing(_)) => Err(Error::NoBucket(self.bucket.clone())),
                written => written.map(drop),
            }
        })
    }

    fn get<'a>(&'a self, path: &'a str, range: Range<u64>) -> Reply<'a, Bytes> {
        Box::pin(async move {
            let key = self.key(path)?;
            let error = match self.client.get_range(&key, range.clone()).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => self.classify(path, &error),
            };
            // B15: objects are not missing merely because the server has lost its disk for now.
            if matches!(error, Error::Missing(_)) && path != CONFIG {
                return Err(match self.get(CONFIG, 0..1).await {
                    Ok(_) => error,
                    Err(Error::Missing(_)) => {
                        Error::Unavailable(format!("{}: object {CONFIG} is missing", self.server))
                    }
                    Err(other) => other,
                });
            }
            // Servers differ in how they refuse a range that starts beyond a truncated object.
            let refused = matches!(&error, Error::Unavailable(cause) if cause.to_ascii_lowercase().contains("range"));
            if refused
                && self
                    .client
                    .head(&key)
                    .await
                    .is_ok_and(|object| object.size <= range.start)
            {
                return Ok(Bytes::new());
            }
            Err(error)
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>> {
        Box::pin(async move {
            let mut listing = self.client.list(Some(&self.key(folder)?));
            let mut objects = Vec::new();
            while let Some(object) = listing.next().await {
                match object {
                    Ok(object) => objects.extend(self.object(&object)),
                    Err(error) if element(&error.to_string(), "Code") == Some(NO_TOKEN) => {
                        return self.list_by_marker(folder).await;
                    }
                    Err(error) => return Err(self.classify(folder, &error)),
                }
            }
            Ok(objects)
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            match self
                .client
                .delete(&self.key(path)?)
                .await
                .map_err(|error| self.classify(path, &error))
            {
                Err(Error::Missing(_)) => Ok(()),
                deleted => deleted,
            }
        })
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            self.client
                .copy(&self.key(from)?, &self.key(to)?)
                .await
                .map_err(|error| self.classify(from, &error))
        })
    }
}

//! The listings that `object_store` cannot request.

use object_store::ObjectMeta;
use object_store::aws::AwsAuthorizer;
use object_store::client::{
    HttpClient, HttpConnector, HttpRequest, HttpRequestBody, ReqwestConnector,
};
use object_store::path::Path;

use super::{READ_TIMEOUT, S3, element, invalid_settings, shorten};
use crate::Error;
use crate::store::Object;

/// A listing with more pages fails. A page usually has 1,000 entries.
pub(super) const MAX_PAGES: usize = 100_000;

impl S3 {
    pub(super) fn http_client(&self) -> Result<HttpClient, Error> {
        let options = self.options.clone().with_read_timeout(READ_TIMEOUT);
        ReqwestConnector::default()
            .connect(&options)
            .map_err(|error| invalid_settings(&error))
    }

    /// Lists a folder in a store that lacks ListObjectsV2.
    pub(super) async fn list_by_marker(&self, folder: &str) -> Result<Vec<Object>, Error> {
        let http = self.http_client()?;
        let unreliable = || Error::UnreliableListing(folder.to_owned());
        let prefix = escape(&format!("{}{folder}/", self.prefix));
        let mut objects = Vec::new();
        let mut marker = String::new();
        for _ in 0..MAX_PAGES {
            let xml = self
                .page(
                    &http,
                    &format!("marker={}&prefix={prefix}", escape(&marker)),
                )
                .await?;
            let previous = marker.clone();
            for entry in xml.split("<Contents>").skip(1) {
                marker = unescape(element(entry, "Key").ok_or_else(unreliable)?);
                objects.extend(self.object(&parse_entry(&marker, entry).ok_or_else(unreliable)?));
            }
            if element(&xml, "IsTruncated") == Some("false") {
                return Ok(objects);
            }
            if marker <= previous {
                break;
            }
        }
        Err(unreliable())
    }

    pub(super) async fn page(&self, http: &HttpClient, query: &str) -> Result<String, Error> {
        let cause = |text: String| format!("{}: {}", self.server, shorten(&text));
        let credential = self
            .client
            .credentials()
            .get_credential()
            .await
            .map_err(|error| self.classify("", &error))?;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        let url = format!("{}?{query}", self.bucket_url);
        *request.uri_mut() = url
            .parse()
            .map_err(|_| Error::Invalid(cause("the bucket's URL is invalid".into())))?;
        let signed =
            AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(&mut request, None);
        signed.map_err(|error| invalid_settings(&error))?;
        let response = http
            .execute(request)
            .await
            .map_err(|error| Error::Unavailable(cause(error.to_string())))?;
        let status = response.status().as_u16();
        let body = response
            .into_body()
            .bytes()
            .await
            .map_err(|error| Error::Unavailable(cause(error.to_string())))?;
        let xml = String::from_utf8_lossy(&body).into_owned();
        let message = cause(format!(
            "listing the bucket: {}",
            element(&xml, "Message").unwrap_or("no answer")
        ));
        match status {
            200 if element(&xml, "IsTruncated").is_some() => Ok(xml),
            401 | 403 => Err(Error::Denied(message)),
            404 if element(&xml, "Code").is_some() => Err(Error::NoBucket(self.bucket.clone())),
            301 | 400 | 405 | 501 => Err(Error::Invalid(message)),
            _ => Err(Error::Unavailable(message)),
        }
    }
}

fn parse_entry(key: &str, xml: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        location: Path::parse(key).ok()?,
        last_modified: element(xml, "LastModified")?.parse().ok()?,
        size: element(xml, "Size")?.parse().ok()?,
        e_tag: None,
        version: None,
    })
}

/// Encodes a value of a URL's query.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push('%');
            escaped.push_str(&hex::encode_upper([byte]));
        }
    }
    escaped
}

/// Decodes XML's entities. A location has no control character.
pub(super) fn unescape(text: &str) -> String {
    const ENTITIES: [(&str, &str); 7] = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    ENTITIES
        .into_iter()
        .fold(text.to_owned(), |text, (entity, plain)| {
            text.replace(entity, plain)
        })
}

//! The S3 back end against MinIO and rclone, and against a scripted server for the refusals that
//! those rarely give.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpConnector, HttpRequest, ReqwestConnector};

use super::server::{ACCESS_KEY, BUCKET, SECRET_KEY, Server};
use super::support::{CLUSTER, Cluster, id, key, noise};
use crate::format::names::{CONFIG, HOLDS, PACKS};
use crate::{Access, Error, Location, Past, Repository, now_unix_ms};

const SEGMENT: usize = 256 << 10;
/// More requests than one call makes with all its retries.
const MAX_SCRIPTED_REQUESTS: usize = 20;

fn location(rest: &str) -> Location {
    format!("s3://{rest}").parse().unwrap()
}

fn access(server: &Server) -> Access {
    Access {
        endpoint: Some(server.endpoint.clone()),
        credentials_file: Some(server.credentials()),
        ca_bundle: Some(server.home().join("public.crt")).filter(|path| path.exists()),
        ..Access::default()
    }
}

async fn check_operations(server: &Server) {
    let place = location(&format!("{BUCKET}/a b+c/d%20"));
    assert!(matches!(
        Repository::open(&place, &access(server), None).await,
        Err(Error::NoRepository(_))
    ));
    let mut cluster = Cluster::new(
        Repository::create(&place, &access(server), Some(&key(1)))
            .await
            .unwrap(),
    );
    cluster.repository.reread_pause = Duration::ZERO;
    let shared = noise(1, SEGMENT);
    cluster
        .backup(&[&noise(2, 3 * SEGMENT)[..], &shared].concat())
        .await;
    cluster
        .backup(&[&noise(3, 3 * SEGMENT)[..], &shared].concat())
        .await;
    cluster.check(0).await.unwrap();
    cluster.delete(0).await;
    assert_eq!(cluster.prune().await.unwrap().compacted_packs, 1);
    cluster.check(1).await.unwrap();
    assert_eq!(
        Repository::open(&place, &access(server), Some(&key(2)))
            .await
            .err(),
        Some(Error::WrongKey)
    );

    let store = &cluster.repository.store;
    let pack = cluster
        .repository
        .objects(PACKS, CLUSTER)
        .await
        .unwrap()
        .remove(0)
        .1;
    let intact = store.get(&pack.path, 0..pack.size + 1).await.unwrap();
    store.copy(&pack.path, "copy").await.unwrap();
    assert!(store.get("copy", 0..pack.size).await.unwrap() == intact);
    assert!(matches!(
        store.copy("absent", "copy").await,
        Err(Error::Missing(_))
    ));
    store.delete("absent").await.unwrap();

    let mut altered = intact.to_vec();
    altered[SEGMENT] ^= 1;
    for bytes in [
        altered.into(),
        intact.slice(..intact.len() - 1000),
        intact.slice(..SEGMENT),
        Bytes::new(),
    ] {
        let len = bytes.len();
        store.put(&pack.path, bytes).await.unwrap();
        let restore = cluster.check(1).await;
        assert!(
            matches!(restore, Err(Error::Damaged { .. })),
            "{len} bytes: {restore:?}"
        );
    }
    store.delete(&pack.path).await.unwrap();
    assert!(matches!(cluster.check(1).await, Err(Error::Missing(_))));
}

async fn check_refusals(server: &Server) {
    let refusal = Repository::create(&location("absent/prefix"), &access(server), None)
        .await
        .err();
    assert_eq!(refusal, Some(Error::NoBucket("absent".into())));
    for key_id in [ACCESS_KEY, "unknown"] {
        let file = server.home().join("wrong");
        std::fs::write(
            &file,
            format!("[default]\naws_access_key_id={key_id}\naws_secret_access_key=wrong"),
        )
        .unwrap();
        let access = Access {
            credentials_file: Some(file),
            ..access(server)
        };
        let refusal = Repository::create(&location(BUCKET), &access, None)
            .await
            .err();
        assert!(matches!(refusal, Some(Error::Denied(_))), "{refusal:?}");
    }
}

#[tokio::test]
async fn minio_with_a_private_ca_keeps_backups_and_its_refusals_are_explained() {
    let Some(mut server) = Server::new("minio", 0) else {
        return;
    };
    let certificate = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=minio -keyout private.key -out \
        public.crt -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    let made = Command::new("openssl")
        .args(certificate.split(' '))
        .current_dir(server.home())
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    server.start();
    let untrusted = Access {
        ca_bundle: None,
        ..access(&server)
    };
    let untrusted = Repository::open(&location(BUCKET), &untrusted, None)
        .await
        .err()
        .unwrap();
    assert!(
        !untrusted.is_transient() && untrusted.to_string().contains("--ca-bundle"),
        "{untrusted}"
    );

    check_operations(&server).await;
    check_refusals(&server).await;
}

#[tokio::test]
async fn rclone_keeps_backups_and_its_refusals_are_explained() {
    let Some(mut server) = Server::new("rclone", 0) else {
        return;
    };
    server.start();
    check_operations(&server).await;
    check_refusals(&server).await;
}

/// Sends a request that md99 never sends. Returns the status and the body.
async fn request(
    server: &Server,
    method: &str,
    path: &str,
    headers: &[(&'static str, &str)],
    body: &str,
) -> (u16, String) {
    let mut request = HttpRequest::new(body.to_owned().into());
    *request.method_mut() = method.parse().unwrap();
    *request.uri_mut() = format!("{}/{path}", server.endpoint).parse().unwrap();
    for &(name, value) in headers {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let credential = AwsCredential {
        key_id: ACCESS_KEY.into(),
        secret_key: SECRET_KEY.into(),
        token: None,
    };
    AwsAuthorizer::new(&credential, "s3", "us-east-1")
        .try_authorize(&mut request, None)
        .unwrap();
    let options = ClientOptions::new()
        .with_allow_http(true)
        .with_no_system_certificates(true);
    let response = ReqwestConnector::default()
        .connect(&options)
        .unwrap()
        .execute(request)
        .await
        .unwrap();
    let status = response.status().as_u16();
    (
        status,
        String::from_utf8(response.into_body().bytes().await.unwrap().to_vec()).unwrap(),
    )
}

#[tokio::test]
async fn object_lock_keeps_a_backup_that_its_credentials_have_deleted() {
    const RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    const RETENTION_MD5: &str = "bAtV4GhRHjlhyrqo+OfhYg==";
    let Some(mut server) = Server::new("minio", 0) else {
        return;
    };
    server.start();
    // This request is repeated while the server starts.
    Repository::create(&location(BUCKET), &access(&server), None)
        .await
        .unwrap();
    let created = request(
        &server,
        "PUT",
        "locked",
        &[("x-amz-bucket-object-lock-enabled", "true")],
        "",
    )
    .await;
    assert_eq!(created.0, 200, "{}", created.1);
    let set = request(
        &server,
        "PUT",
        "locked?object-lock=",
        &[("content-md5", RETENTION_MD5)],
        RETENTION,
    )
    .await;
    assert_eq!(set.0, 200, "{}", set.1);

    let place = location("locked/a&b c");
    let mut cluster = Cluster::new(
        Repository::create(&place, &access(&server), Some(&key(1)))
            .await
            .unwrap(),
    );
    cluster.backup(&noise(1, 2 * SEGMENT)).await;
    cluster.lock(0, now_unix_ms() + 3_600_000).await.unwrap();
    assert!(matches!(
        cluster.delete_in_job(0, true).await,
        Err(Error::Locked { .. })
    ));
    let past = place.clone().with_past(Past::as_of(now_unix_ms())).unwrap();
    // A view has every version of its last second.
    tokio::time::sleep(Duration::from_millis(1_100)).await;

    // The credentials can remove md99's lock, and then the backup.
    let store = &cluster.repository.store;
    for hold in store.list(HOLDS).await.unwrap() {
        store.delete(&hold.path).await.unwrap();
    }
    cluster.delete(0).await;
    cluster.prune().await.unwrap();
    assert!(store.list(PACKS).await.unwrap().is_empty());
    store
        .put(CONFIG, Bytes::from_static(b"overwritten"))
        .await
        .unwrap();
    // They cannot remove a version.
    let (_, versions) = request(
        &server,
        "GET",
        "locked?versions=&prefix=a%26b%20c%2Fconfig",
        &[],
        "",
    )
    .await;
    let oldest = versions
        .rsplit_once("<VersionId>")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0;
    let refusal = request(
        &server,
        "DELETE",
        &format!("locked/a%26b%20c/config?versionId={oldest}"),
        &[],
        "",
    )
    .await;
    assert!(
        refusal.0 >= 400 && refusal.1.contains("WORM"),
        "{refusal:?}"
    );

    let view = Repository::open(&past, &access(&server), Some(&key(1)))
        .await
        .unwrap();
    assert_eq!(
        view.list()
            .await
            .unwrap()
            .find("volume@latest")
            .unwrap()
            .0
            .id,
        id(0)
    );
    let reader = view
        .reader(CLUSTER, id(0), 0, Some(uuid::Uuid::max()))
        .await
        .unwrap();
    cluster.check_reader(&reader).await.unwrap();
}

/// A listener, and settings that lead to it with these credentials.
fn listen(credentials: &str) -> (TcpListener, Access, tempfile::NamedTempFile) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, credentials).unwrap();
    let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    (
        listener,
        Access {
            endpoint,
            credentials_file: Some(file.path().into()),
            ..Access::default()
        },
        file,
    )
}

/// Opens a repository on a server that gives these answers in turn, and then repeats the last one.
async fn open_scripted(answers: Vec<(u16, String)>) -> Result<Repository, Error> {
    let (listener, access, _file) =
        listen("[default]\naws_access_key_id=a\naws_secret_access_key=b");
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().take(MAX_SCRIPTED_REQUESTS).enumerate() {
            let mut stream = stream.unwrap();
            BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .for_each(drop);
            let (status, body) = &answers[number.min(answers.len() - 1)];
            let len = body.len();
            let date = "Thu, 01 Jan 2026 00:00:00 GMT";
            let headers = format!(
                "content-length: {len}\r\ncontent-range: bytes 0-{}/{len}\r\nlast-modified: {date}",
                len - 1
            );
            _ = write!(
                stream,
                "HTTP/1.1 {status} X\r\n{headers}\r\netag: \"1\"\r\nconnection: close\r\n\r\n{body}"
            );
        }
    });
    Repository::open(&location(BUCKET), &access, None).await
}

fn refusal(status: u16, code: &str) -> (u16, String) {
    (
        status,
        format!("<Error><Code>{code}</Code><Message>The \x1b[2Jcause.</Message></Error>"),
    )
}

#[tokio::test]
async fn refusals_name_their_cause() {
    let check = |status: u16, code: &'static str, words: &'static str, is_transient: bool| async move {
        let error = open_scripted(vec![refusal(status, code)])
            .await
            .err()
            .unwrap();
        let text = error.to_string();
        assert!(
            text.contains(words) && !text.contains('\x1b'),
            "{code}: {text}"
        );
        assert_eq!(error.is_transient(), is_transient, "{code}: {text}");
    };
    tokio::join!(
        check(403, "RequestTimeTooSkewed", "correct the clock", false),
        check(507, "XMinioStorageFull", "the store is full", false),
        check(403, "QuotaExceeded", "the store is full", false),
        check(400, "ExpiredToken", "check the credentials", false),
        check(400, "AuthorizationHeaderMalformed", "the region", false),
        check(503, "SlowDown", "SlowDown", true),
    );
}

#[tokio::test]
async fn throttled_request_is_repeated() {
    let config = (206, r#"{"format":1,"key_id":null}"#.to_owned());
    open_scripted(vec![
        refusal(503, "SlowDown"),
        refusal(429, "TooManyRequests"),
        config,
    ])
    .await
    .unwrap();
}

#[tokio::test]
async fn upload_is_repeated_with_a_checksum_if_the_bucket_requires_one() {
    let config = (206, r#"{"format":1,"key_id":null}"#.to_owned());
    let message = "Content-MD5 OR x-amz-checksum- HTTP header is required";
    let required = (
        400,
        format!("<Error><Code>InvalidRequest</Code><Message>{message}</Message></Error>"),
    );
    let repository = open_scripted(vec![config, required, (200, " ".to_owned())])
        .await
        .unwrap();
    repository.store.put("flag", Bytes::new()).await.unwrap();
}

#[tokio::test]
async fn missing_credentials_cause_no_request() {
    let (listener, access, _file) = listen("[default]\nregion=a");
    assert!(matches!(
        Repository::create(&location(BUCKET), &access, None).await,
        Err(Error::NoCredentials(_))
    ));
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}

/// An open repository whose server then gives these answers.
async fn scripted(answers: &[(u16, String)]) -> Repository {
    let config = (206, r#"{"format":1,"key_id":null}"#.to_owned());
    open_scripted([&[config], answers].concat()).await.unwrap()
}

fn page(key: &str, is_truncated: bool) -> (u16, String) {
    let date = "<LastModified>2026-01-01T00:00:00.000Z</LastModified>";
    let entry = format!("<Contents><Key>{key}</Key><Size>1</Size>{date}</Contents>");
    (
        200,
        format!(
            "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{entry}</ListBucketResult>"
        ),
    )
}

#[tokio::test]
async fn truncated_listing_without_a_token_is_continued_or_refused() {
    let first = page("packs/a", true);
    let web_page = (200, "<html></html>".to_owned());
    let repository = scripted(&[
        web_page,
        first.clone(),
        first.clone(),
        page("packs/b", false),
        first,
    ])
    .await;
    let listed = repository.store.list(PACKS).await.unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|it| it.path.as_str())),
        ["packs/a", "packs/b"]
    );
    assert!(matches!(
        repository.store.list(PACKS).await,
        Err(Error::UnreliableListing(_))
    ));
}

#[tokio::test]
async fn object_is_not_missing_if_a_proxy_says_so_or_the_whole_repository_is() {
    for answer in [(404, "no back end".to_owned()), refusal(404, "NoSuchKey")] {
        let repository = scripted(&[answer]).await;
        let error = repository.store.get("packs/a", 0..1).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
}

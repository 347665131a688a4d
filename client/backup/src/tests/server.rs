//! MinIO or rclone on loopback, with one bucket. The cluster tests include this file too.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub const BUCKET: &str = "bucket";
pub const ACCESS_KEY: &str = "test-access-key";
pub const SECRET_KEY: &str = "test-secret-key";
const START_TIMEOUT: Duration = Duration::from_secs(90);

pub struct Server {
    program: &'static str,
    home: tempfile::TempDir,
    process: Option<Child>,
    port: u16,
    pub endpoint: String,
}

impl Server {
    /// Prepares `minio` or `rclone`. Port 0 is any port. Returns `None` if the program is not
    /// installed, which fails in CI.
    pub fn new(program: &'static str, port: u16) -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        if !std::env::split_paths(&path).any(|directory| directory.join(program).is_file()) {
            oracle::skip::skip(&format!("{program}, which tests/run installs"));
            return None;
        }
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(home.path().join("data").join(BUCKET)).unwrap();
        let credentials = format!(
            "[default]\naws_access_key_id={ACCESS_KEY}\naws_secret_access_key={SECRET_KEY}\n"
        );
        std::fs::write(home.path().join("credentials"), credentials).unwrap();
        Some(Self {
            program,
            home,
            process: None,
            port,
            endpoint: String::new(),
        })
    }

    /// MinIO uses TLS if this directory has `public.crt` and `private.key`.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// An AWS credentials file.
    pub fn credentials(&self) -> PathBuf {
        self.home().join("credentials")
    }

    /// Starts the server, and waits until it is ready.
    pub fn start(&mut self) {
        let address = format!("127.0.0.1:{}", self.port);
        let log = self.home().join("log");
        let mut command = Command::new(self.program);
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", self.home());
        let ready = if self.program == "minio" {
            command.args(["server", "data", "--certs-dir", ".", "--address", &address]);
            command.envs([
                ("MINIO_ROOT_USER", ACCESS_KEY),
                ("MINIO_ROOT_PASSWORD", SECRET_KEY),
            ]);
            command.envs(
                ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"]
                    .map(|name| (name, "off")),
            );
            "API: "
        } else {
            command.args([
                "serve",
                "s3",
                "data",
                "--addr",
                &address,
                "--auth-key",
                &format!("{ACCESS_KEY},{SECRET_KEY}"),
            ]);
            "Starting s3 server on ["
        };
        let output = File::create(&log).unwrap();
        command
            .current_dir(self.home())
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        let process = self.process.insert(command.spawn().unwrap());
        let until = Instant::now() + START_TIMEOUT;
        self.endpoint = loop {
            let text = std::fs::read_to_string(&log).unwrap();
            if let Some((url, _)) = text
                .split_once(ready)
                .and_then(|(_, rest)| rest.split_once([' ', ']', '\n']))
            {
                break url.trim_end_matches('/').to_owned();
            }
            assert!(
                Instant::now() < until && process.try_wait().unwrap().is_none(),
                "{}: {text}",
                self.program
            );
            std::thread::sleep(Duration::from_millis(20));
        };
        assert!(self.endpoint.contains("://127.0.0.1:"), "{}", self.endpoint);
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            _ = process.kill();
            _ = process.wait();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

//! The upper bound for mirrored writes. One sender writes to sink processes over loopback TCP. Each
//! sink writes every message to a file and replies with 16 bytes. There are no checksums, no
//! ordering and no membership.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cli::bench::figures::Recorder;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

/// Size of a reply in bytes.
const ANSWER: usize = 16;
/// Size of a sink's file in bytes. Writes wrap around.
const FILE: u64 = 256 << 20;
/// Size of the file when every write is synced.
const FILE_SYNC: u64 = 64 << 20;
/// Write size for filling the file before the measurement.
const FILL: usize = 1 << 20;
/// A sink exits after receiving nothing for this long.
const SILENCE: Duration = Duration::from_secs(60);
/// The first argument that makes the program act as a sink.
pub const SINK: &str = "sink";

/// Parameters of a fan-out run.
#[derive(Clone, Debug)]
pub struct Fanout {
    /// Directory for the sinks' files.
    pub dir: PathBuf,
    /// Number of sinks.
    pub sinks: usize,
    /// Message size.
    pub bytes: usize,
    /// Messages in flight.
    pub depth: usize,
    /// Sync each message to disk before replying.
    pub sync: bool,
    /// Length of the run.
    pub time: Duration,
}

fn cpu() -> f64 {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}

/// Kills the process when dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the sinks, sends to them and returns the figures as JSON.
///
/// # Errors
/// A sink cannot be started, or exits early.
pub fn send(how: &Fanout) -> anyhow::Result<serde_json::Value> {
    let program = std::env::current_exe()?;
    let mut sinks = Vec::new();
    for number in 0..how.sinks {
        let path = how
            .dir
            .join(format!("sink-{number}-{}", std::process::id()));
        let child = Command::new(&program)
            .arg(SINK)
            .arg(&path)
            .arg(how.bytes.to_string())
            .arg(how.sync.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start a sink")?;
        let mut child = KillOnDrop(child);
        let mut said = BufReader::new(child.0.stdout.take().expect("it is a pipe"));
        let mut port = String::new();
        said.read_line(&mut port)?;
        let port: u16 = port
            .trim()
            .parse()
            .context("a sink did not report its port")?;
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(SILENCE))?;
        sinks.push((stream, said, child));
    }
    let message = vec![7u8; how.bytes];
    let mut answer = [0u8; ANSWER];
    let mut recorder = Recorder::new(Duration::from_millis(250));
    let mut begun = std::collections::VecDeque::with_capacity(how.depth);
    let before = cpu();
    let began = Instant::now();
    loop {
        let more = began.elapsed() < how.time;
        while more && begun.len() < how.depth {
            begun.push_back(Instant::now());
            for (stream, _, _) in &mut sinks {
                stream.write_all(&message)?;
            }
        }
        let Some(since) = begun.pop_front() else {
            break;
        };
        for (stream, _, _) in &mut sinks {
            stream.read_exact(&mut answer).context("a sink ended")?;
        }
        let now = Instant::now();
        recorder.answered(now, now - since, how.bytes as u64, false);
    }
    let sender = cpu() - before;
    let (figures, counts, _, _) = recorder.finish(Instant::now());
    let mut taken = 0.0;
    for (stream, mut said, mut child) in sinks {
        drop(stream);
        let mut line = String::new();
        said.read_line(&mut line)?;
        taken += line
            .trim()
            .parse::<f64>()
            .context("a sink did not report its CPU time")?;
        ensure!(child.0.wait()?.success(), "a sink failed");
    }
    let each = 1e6 / counts.requests.max(1) as f64;
    Ok(json!({
        "iops": figures.iops,
        "mb_per_s": figures.mb_per_s,
        "p50_us": figures.p50_us,
        "p99_us": figures.p99_us,
        "p999_us": figures.p999_us,
        "max_us": figures.max_us,
        "sender_us_per_op": sender * each,
        "sinks_us_per_op": taken * each,
    }))
}

/// Runs a sink: prints its port, serves one sender and prints the CPU time used.
///
/// # Errors
/// The file or the connection fails.
pub fn sink(path: &Path, bytes: usize, sync: bool) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    // Unlinked, so that the file disappears with this process.
    std::fs::remove_file(path)?;
    // Fill the file first, as the benchmark does for every other target.
    let size = if sync { FILE_SYNC } else { FILE };
    let piece = vec![3u8; FILL];
    for at in (0..size).step_by(FILL) {
        file.write_all_at(&piece, at)
            .context("no space for a sink's file")?;
    }
    if sync {
        file.sync_all()?;
    }
    println!("{}", listener.local_addr()?.port());
    let (mut stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SILENCE))?;
    let mut message = vec![0u8; bytes];
    let mut at = 0;
    let before = cpu();
    while stream.read_exact(&mut message).is_ok() {
        file.write_all_at(&message, at)?;
        if sync {
            file.sync_data()?;
        }
        at += bytes as u64;
        at = if at + bytes as u64 > size { 0 } else { at };
        stream.write_all(&[1; ANSWER])?;
    }
    println!("{}", cpu() - before);
    Ok(())
}

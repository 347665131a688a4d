//! The longest write at depth 1 while a node is killed or frozen.

use std::time::Duration;

use cli::bench::figures::median;
use rustix::process::Signal;
use tokio::time::sleep;

use super::peers::{Md99, Setup, signal};
use super::results::By;
use super::run::{Length, Run, SYNC_TIMEOUT, say, shape};

/// The working set in bytes.
const REGION: u64 = 128 << 20;
/// How long a load runs before the fault.
const BEFORE: Duration = Duration::from_millis(700);
/// Length of the load during which a node is killed.
const KILL_LOAD: Duration = Duration::from_secs(2);
/// How long a node stays frozen, and the length of that load.
const FREEZE: Duration = Duration::from_secs(3);
const FREEZE_LOAD: Duration = Duration::from_secs(5);

/// Freezes a process until dropped.
struct Frozen(u32);

impl Frozen {
    fn new(pid: u32) -> Self {
        signal(pid, Signal::STOP);
        Self(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        signal(self.0, Signal::CONT);
    }
}

fn node(turn: usize) -> String {
    format!("node-{}", turn % 3 + 1)
}

impl Run<'_> {
    pub(super) async fn stalls(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let options = self.options;
        let start = |setup| Md99::start_with(&options.program, &options.disk, REGION, setup);
        let mut stalls = Vec::new();
        for turn in 0..options.kills {
            md99.leader("witness").await?;
            stalls.push(self.kill(md99, &node(turn)).await?);
        }
        self.stall("longest stall, node killed", stalls, (100.0, 50.0));

        let without_witnesses = start(Setup {
            witnesses: 0,
            ..Setup::default()
        })?;
        self.fill(&without_witnesses.portal, REGION).await?;
        let mut stalls = Vec::new();
        for _ in 0..options.kills {
            let leader = without_witnesses.leader("node").await?;
            stalls.push(self.kill(&without_witnesses, &leader).await?);
        }
        self.stall(
            "longest stall, raft leader killed, no witnesses",
            stalls,
            (1000.0, 200.0),
        );
        drop(without_witnesses);

        let stalls = self.freeze(md99).await?;
        self.stall("longest stall, node frozen", stalls, (2500.0, 1500.0));

        // The cluster is new and not filled, because the round trips of a heavy load extend a short
        // timeout for a minute.
        let short_timeout = start(Setup {
            volume: &["--node-timeout", "600"],
            ..Setup::default()
        })?;
        let stalls = self.freeze(&short_timeout).await?;
        self.stall(
            "longest stall, node frozen, `--node-timeout 600`",
            stalls,
            (1000.0, 650.0),
        );
        Ok(())
    }

    /// Returns the stall in milliseconds, once the node is in sync again.
    async fn kill(&self, md99: &Md99, name: &str) -> anyhow::Result<f64> {
        say(&format!("killing {name}"));
        let pid = md99.pid(name)?;
        let stall = self
            .stall_ms(md99, KILL_LOAD, async { signal(pid, Signal::KILL) })
            .await?;
        md99.start_part(name)?;
        md99.in_sync(SYNC_TIMEOUT).await?;
        Ok(stall)
    }

    /// Freezes the nodes in turn, and returns the stalls in milliseconds.
    async fn freeze(&self, md99: &Md99) -> anyhow::Result<Vec<f64>> {
        let mut stalls = Vec::new();
        for name in (0..self.options.hangs).map(node) {
            md99.leader("witness").await?;
            say(&format!("freezing {name}"));
            let pid = md99.pid(&name)?;
            let fault = async {
                let _frozen = Frozen::new(pid);
                sleep(FREEZE).await;
            };
            stalls.push(self.stall_ms(md99, FREEZE_LOAD, fault).await?);
            md99.in_sync(SYNC_TIMEOUT).await?;
        }
        Ok(stalls)
    }

    async fn stall_ms(
        &self,
        md99: &Md99,
        time: Duration,
        fault: impl Future<Output = ()>,
    ) -> anyhow::Result<f64> {
        let writes = shape("randwrite1");
        let load = self.generate(&md99.portal, &[], &writes, REGION, Length::Time(time));
        let (figures, ()) = tokio::join!(load, async {
            sleep(BEFORE).await;
            fault.await;
        });
        Ok(figures?.max_us / 1e3)
    }

    fn stall(&mut self, figure: &'static str, stalls: Vec<f64>, limits: (f64, f64)) {
        if stalls.is_empty() {
            return;
        }
        let each: Vec<String> = stalls.iter().map(|ms| format!("{ms:.0}")).collect();
        self.line(figure, By::AtMost, median(stalls), "ms", None, limits);
        self.note(format!("median of {}", each.join(", ")));
    }
}

//! Generates load with `cluster bench` of the measured program, so that the figures do not depend
//! on this crate's profile.

use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use cli::bench::figures::Figures;
use cli::bench::shape::{self, Shape};
use cli::bench::target::Portal;
use serde_json::Value;

use super::peers::{COMMAND_TIMEOUT, output_within};
use super::run::{Length, Run};

/// A load of a fixed size times out if it is slower than this.
const MIN_BYTES_PER_S: u64 = 20 << 20;

impl Run<'_> {
    /// Runs a load over one session, and records the CPU time and memory of `pids`. A time must be
    /// whole seconds. A failed request is an error.
    pub(super) async fn generate(
        &self,
        portal: &Portal,
        pids: &[u32],
        shape: &Shape,
        region: u64,
        length: Length,
    ) -> anyhow::Result<Figures> {
        let mut command = Command::new(&self.options.program);
        command.args([
            "bench",
            "--json",
            "--yes",
            "--no-fill",
            "--url",
            &portal.url,
        ]);
        command
            .arg(format!("--region={}MiB", region >> 20))
            .args(shape_options(shape));
        let (end, timeout) = match length {
            Length::Time(time) => (
                format!("--seconds={}", time.as_secs()),
                time + COMMAND_TIMEOUT,
            ),
            Length::Bytes(bytes) => (
                format!("--total={bytes}"),
                COMMAND_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_S),
            ),
        };
        command.arg(end);
        if !pids.is_empty() {
            command.arg("--pids").arg(
                pids.iter()
                    .map(u32::to_string)
                    .collect::<Vec<_>>()
                    .join(","),
            );
        }
        let report =
            tokio::task::spawn_blocking(move || output_within(&mut command, timeout)).await??;
        let report: Value = serde_json::from_str(&report)?;
        figures(&report["measurements"][0]["median"])
            .context("the report of `cluster bench` lacks a figure")
    }

    /// Runs one round of the configured length.
    pub(super) async fn round(
        &self,
        portal: &Portal,
        pids: &[u32],
        shape: &Shape,
        region: u64,
    ) -> anyhow::Result<Figures> {
        self.generate(portal, pids, shape, region, Length::Time(self.options.time))
            .await
    }

    /// Writes the whole region once, so that no read hits unallocated space.
    pub(super) async fn fill(&self, portal: &Portal, region: u64) -> anyhow::Result<()> {
        self.generate(
            portal,
            &[],
            &Shape::fill(1 << 20),
            region,
            Length::Bytes(region),
        )
        .await
        .map(drop)
    }
}

fn shape_options(shape: &Shape) -> Vec<String> {
    if shape::named().contains(shape) {
        return vec![format!("--shape={}", shape.name)];
    }
    assert!(
        !shape.flush && shape.offset == 0 && shape.stride == shape.block_size,
        "no options describe {shape:?}"
    );
    let mut options = vec![
        format!("--block-size={}", shape.block_size),
        format!("--read-percent={}", shape.read_percent),
        format!("--queue-depth={}", shape.queue_depth),
    ];
    if shape.sequential {
        options.push("--sequential".into());
    }
    if shape.fua {
        options.push("--fua".into());
    }
    options
}

fn figures(json: &Value) -> Option<Figures> {
    let get = |key: &str| json[key].as_f64();
    Some(Figures {
        iops: get("iops")?,
        mb_per_s: get("mb_per_s")?,
        mean_us: get("mean_us")?,
        p50_us: get("p50_us")?,
        p90_us: get("p90_us")?,
        p99_us: get("p99_us")?,
        p999_us: get("p999_us")?,
        max_us: get("max_us")?,
        load_us_per_io: get("load_us_per_io")?,
        target_us_per_io: get("target_us_per_io"),
        target_s_per_gib: get("target_s_per_gib"),
        target_resident_bytes: get("target_resident_bytes"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::run::shape;

    #[test]
    fn a_changed_shape_is_not_selected_by_its_name() {
        assert_eq!(shape_options(&shape("seqwrite")), ["--shape=seqwrite"]);
        assert_eq!(
            shape_options(&Shape {
                fua: true,
                ..shape("seqwrite")
            }),
            [
                "--block-size=1048576",
                "--read-percent=0",
                "--queue-depth=8",
                "--sequential",
                "--fua"
            ]
        );
    }

    #[test]
    fn figures_are_read_as_cluster_bench_writes_them() {
        let written = Figures {
            max_us: 7.0,
            target_us_per_io: Some(3.0),
            ..Figures::default()
        };
        let read = figures(&serde_json::to_value(written).unwrap()).unwrap();
        assert_eq!((read.max_us, read.target_us_per_io), (7.0, Some(3.0)));
        assert!(figures(&Value::Null).is_none());
    }
}

//! The decisions, on reports captured from LVM 2.03.16 (`reports/`).
//!
//! The thick group has three disks of 252 MiB and a foreign volume of 16 MiB on the first. Replica
//! *n* has 32 MiB on disk *n*. The thin pool has 64 MiB and holds replica 1, of 128 MiB.

mod area;
mod health;
mod plan;
mod replacement;

use proto_base::id::{ClusterId, NodeId, ReplicaId};
use uuid::Uuid;

use super::report::{LogicalVolume, Report};
use super::tags::{self, Owner};
use super::{Facts, Placed, Settings};

const MIB: u64 = 1 << 20;
const OWNER: Owner = Owner {
    cluster: ClusterId(Uuid::from_u128(77)),
    node: NodeId(1),
};

struct Scene {
    settings: Settings,
    report: Report,
    placed: Vec<Placed>,
}

impl Scene {
    /// A captured report, with the replicas that the module's comment describes.
    fn load(name: &str) -> Self {
        let path = format!(
            "{}/src/lvm/tests/reports/{name}.json",
            env!("CARGO_MANIFEST_DIR")
        );
        let report = Report::parse(&std::fs::read(path).unwrap()).unwrap();
        let (target, placed) = if name.starts_with("thin") {
            ("tv/pool", vec![placed(1, "p", 127)])
        } else {
            (
                "vg",
                (1..=3).map(|n| placed(n, &format!("p.{n}"), 31)).collect(),
            )
        };
        let settings = Settings {
            name: "p".into(),
            target: target.parse().unwrap(),
            owner: OWNER,
            capacity: None,
        };
        Self {
            settings,
            report,
            placed,
        }
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn facts(&self) -> Facts<'_> {
        Facts {
            settings: &self.settings,
            report: &self.report,
            placed: &self.placed,
        }
    }

    fn volume(&mut self, name: &str) -> &mut LogicalVolume {
        self.report
            .volumes
            .iter_mut()
            .find(|volume| volume.name == name)
            .unwrap()
    }
}

fn replica(n: u128) -> ReplicaId {
    ReplicaId(Uuid::from_u128(n))
}

fn placed(n: u128, pool: &str, mib: u64) -> Placed {
    Placed {
        replica: replica(n),
        pool: pool.into(),
        bytes: mib * MIB,
    }
}

/// The name of replica `n`'s logical volume.
fn name(n: u128) -> String {
    tags::volume_name(replica(n))
}

#[test]
fn output_that_is_not_a_report_of_one_group_is_refused() {
    let thick = include_str!("reports/thick.json");
    for text in [
        "",
        "{\"report\": []}",
        &thick.replace("\"4194304\"", "\"0\""),
        &thick.replace("4194304", "4.00m"),
    ] {
        assert!(Report::parse(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn the_mapper_uuid_matches_the_kernels() {
    let report = Scene::load("thin").report;
    let from_sysfs = "LVM-8fshVk2zzVFF9FkRfRkUjxYguPo3j6tW3ZSK6euueQfpbGi3Xy02h2MVHhVAn3R5";
    assert_eq!(
        report.mapper_uuid(report.volume(&name(1)).unwrap()),
        from_sysfs
    );
}

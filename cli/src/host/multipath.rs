//! dm-multipath, which joins the paths through a volume's two gateways into one device.

use std::path::Path;

use super::disk::Disk;
use super::tool::Tool;
use crate::failure::{Failure, Outcome};

const CONFIG: &str = include_str!("../../../deploy/multipath/md99.conf");
const CONFIG_DIR: &str = "/etc/multipath/conf.d";

/// The programs of multipath-tools.
pub struct Multipath {
    tool: Tool,
    daemon: Tool,
}

impl Multipath {
    /// Fails unless multipath-tools is installed.
    pub fn find() -> Outcome<Self> {
        let (tool, daemon) = Tool::find("multipath").zip(Tool::find("multipathd")).ok_or_else(|| {
            Failure::new("a volume with two gateways needs dm-multipath, which is not installed")
                .next("run `apt-get install multipath-tools`")
        })?;
        Ok(Self { tool, daemon })
    }

    /// Installs md99's settings unless the file exists, and checks that the daemon runs.
    pub async fn configure(&self) -> Outcome {
        self.daemon.run(&["show", "daemon"], &[]).await.map_err(|_| {
            Failure::new("a volume with two gateways needs multipathd, which is not running")
                .next("run `systemctl enable --now multipathd`")
        })?;
        let path = Path::new(CONFIG_DIR).join("md99.conf");
        if path.exists() {
            return Ok(());
        }
        let written = std::fs::create_dir_all(CONFIG_DIR).and_then(|()| std::fs::write(&path, CONFIG));
        written.map_err(|error| Failure::path(&path, "cannot write", error))?;
        self.daemon.run(&["reconfigure"], &[]).await.map(drop)
    }

    /// Makes `disk` a path of its volume's map, now and at every boot. The map appears shortly afterwards.
    pub async fn add(&self, disk: &Disk) -> Outcome {
        self.tool.run(&["-a", &disk.node().to_string_lossy()], &[]).await?;
        // It fails if the daemon has already added the path, or is adding it.
        self.daemon.run(&["add", "path", disk.name()], &[1]).await.map(drop)
    }

    /// Removes a map that is not in use.
    pub async fn remove(&self, map: &Disk) -> Outcome {
        self.tool.run(&["-f", &map.mapper_name()], &[]).await.map(drop)
    }

    /// Keeps dm-multipath from claiming the volume of `disk` again.
    pub async fn forget(&self, disk: &Disk) -> Outcome {
        self.tool.run(&["-w", &disk.node().to_string_lossy()], &[1]).await.map(drop)
    }
}

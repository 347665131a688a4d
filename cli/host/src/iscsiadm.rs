//! open-iscsi's node records and sessions.

use std::net::SocketAddr;

use super::package::Package;
use super::root::Root;
use super::tool::Tool;
use crate::attach::plan::node_settings;
use crate::failure::{Failure, Outcome};

const NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";

/// Exit statuses, from iscsiadm(8).
const SESSION_EXISTS: i32 = 15;
const NO_OBJECTS_FOUND: i32 = 21;

/// A resolved portal of a volume.
#[derive(Clone, Copy, Debug)]
pub struct TaggedPortal {
    pub addr: SocketAddr,
    /// The target portal group tag.
    pub tag: u16,
}

/// Whether `open-iscsi.service`, which Red Hat calls `iscsi.service`, logs in at boot.
#[derive(Clone, Copy, Debug)]
pub enum Startup {
    /// It does, but tries only briefly.
    Automatic,
    /// It leaves the record alone.
    Manual,
}

/// The `iscsiadm` program, applied to one target.
pub struct Iscsiadm {
    tool: Tool,
    root: Root,
    iqn: String,
}

impl Iscsiadm {
    /// The `iscsiadm` of `root`. It must have the version of iscsid, and share its network
    /// namespace.
    ///
    /// Fails unless this process is root and open-iscsi is installed.
    pub fn in_root(root: Root, iqn: String) -> Outcome<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(
                Failure::new("only root can control the kernel's iSCSI initiator")
                    .next("repeat the command with sudo"),
            );
        }
        let tool = Tool::find_in(root, "iscsiadm").ok_or_else(|| {
            Failure::new("iscsiadm is not installed").next(Package::Iscsi.advice(root))
        })?;
        Ok(Self { tool, root, iqn })
    }

    /// This host's initiator name, in lower case.
    pub async fn initiator_name(&self) -> Outcome<String> {
        let read = || {
            let text = proto_base::file::read_text(self.root.path(NAME_FILE)).ok()?;
            let name = text
                .lines()
                .find_map(|line| line.trim().strip_prefix("InitiatorName="))?;
            proto_cluster::cluster::initiator_name(name)
                .ok()
                .filter(|name| name != proto_cluster::cluster::ANY_INITIATOR)
        };
        if let Some(systemctl) = Tool::find_in(self.root, "systemctl")
            && read().is_none()
        {
            // Distributions generate the name when iscsid first starts.
            let _ = systemctl.run(&["start", "iscsid.service"], &[]).await;
        }
        read().ok_or_else(|| {
            Failure::new(format!("{NAME_FILE} holds no valid InitiatorName")).next(format!(
                "run `echo InitiatorName=$(iscsi-iname) > {NAME_FILE}`, and restart iscsid"
            ))
        })
    }

    /// The names of all targets that have a node record.
    pub async fn recorded_targets(&self) -> Outcome<Vec<String>> {
        let listing = self.tool.run(&["-m", "node"], &[NO_OBJECTS_FOUND]).await?;
        Ok(listing
            .lines()
            .filter_map(|line| Some(line.split_once(' ')?.1.to_owned()))
            .collect())
    }

    /// The portals of the target's node records.
    pub async fn records(&self) -> Outcome<Vec<String>> {
        Ok(portals_of(
            &self.iqn,
            &self.tool.run(&["-m", "node"], &[NO_OBJECTS_FOUND]).await?,
        ))
    }

    /// Leaves exactly one node record for each portal, with our timeouts.
    pub async fn set_records(
        &self,
        portals: &[TaggedPortal],
        is_multipath: bool,
        startup: Startup,
    ) -> Outcome {
        let records = self.records().await?;
        for other in records.iter().filter(|record| {
            portals
                .iter()
                .all(|portal| portal.addr.to_string() != **record)
        }) {
            self.node(&["-p", other, "-o", "delete"], &[]).await?;
        }
        for TaggedPortal { addr, tag } in portals
            .iter()
            .filter(|portal| !records.contains(&portal.addr.to_string()))
        {
            self.node(&["-p", &format!("{addr},{tag}"), "-o", "new"], &[])
                .await?;
        }
        let mut args = vec!["-o", "update"];
        args.extend(
            node_settings(is_multipath, startup)
                .into_iter()
                .flat_map(|(name, value)| ["-n", name, "-v", value]),
        );
        self.node(&args, &[]).await
    }

    /// Deletes the target's node records, if any.
    pub async fn delete_records(&self) -> Outcome {
        self.node(&["-o", "delete"], &[NO_OBJECTS_FOUND]).await
    }

    /// Logs in as the portal's node record says, unless the session exists.
    pub async fn login(&self, portal: &str) -> Outcome {
        self.node(&["-p", portal, "--login"], &[SESSION_EXISTS])
            .await
    }

    /// Ends a session, even one that has lost its connection.
    pub async fn logout(&self, session_id: u32) -> Outcome {
        let args = ["-m", "session", "-r", &session_id.to_string(), "--logout"];
        self.tool.run(&args, &[NO_OBJECTS_FOUND]).await.map(drop)
    }

    /// Makes the kernel read the size of a session's disk again.
    pub async fn rescan(&self, session_id: u32) -> Outcome {
        self.tool
            .run(
                &["-m", "session", "-r", &session_id.to_string(), "--rescan"],
                &[],
            )
            .await
            .map(drop)
    }

    async fn node(&self, args: &[&str], harmless: &[i32]) -> Outcome {
        self.tool
            .run(&[&["-m", "node", "-T", &self.iqn], args].concat(), harmless)
            .await
            .map(drop)
    }
}

/// Picks a target's portals from lines of the form `PORTAL,TAG IQN`.
fn portals_of(iqn: &str, listing: &str) -> Vec<String> {
    let records = listing
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(_, target)| *target == iqn);
    records
        .filter_map(|(portal, _)| Some(portal.rsplit_once(',')?.0.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_matched_by_the_whole_target_name() {
        let listing = "10.0.0.8:3260,1 iqn.x:tank\n10.0.0.9:3260,1 iqn.x:tank2\n[fd00::8]:3261,-1 iqn.x:tank\n";
        assert_eq!(
            portals_of("iqn.x:tank", listing),
            ["10.0.0.8:3260", "[fd00::8]:3261"]
        );
    }
}

//! `cluster show-volume --libvirt`: a volume as a network disk of libvirt, and the secret for its
//! CHAP login.

use clap::{Args, ValueEnum};
use proto_base::address;
use proto_cluster::cluster::{
    ANY_INITIATOR, AccessEntry, ClusterView, PortalRole, Protocol, Reach, VolumeInfo,
    initiator_name,
};
use uuid::Uuid;

use crate::failure::{ErrorKind, Failure, Outcome};
use crate::render;

/// virtio-blk cuts off a longer serial number.
const SERIAL_CHARS: usize = 20;

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Flags {
    /// Print libvirt's XML: the disk, and the secret if the login needs CHAP; =disk or =secret
    /// prints only that
    #[arg(long, value_enum, value_name = "PART", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "all", conflicts_with = "json")]
    pub(super) libvirt: Option<Part>,
    /// The guest's initiator name [default: the only one on the volume's access list]
    #[arg(long, value_name = "IQN", requires = "libvirt", value_parser = initiator_name)]
    initiator: Option<String>,
    /// The disk's name in the domain: vdX for virtio, or sdX for SCSI [default: vda]
    #[arg(long, value_name = "DEVICE", requires = "libvirt", value_parser = device)]
    target: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    All,
    Disk,
    Secret,
}

fn device(text: &str) -> Result<String, &'static str> {
    let letters = text
        .strip_prefix("vd")
        .or(text.strip_prefix("sd"))
        .unwrap_or_default();
    if (1..=2).contains(&letters.len()) && letters.bytes().all(|letter| letter.is_ascii_lowercase())
    {
        return Ok(text.to_owned());
    }
    Err("write vda, vdb and so on for virtio, or sda for SCSI")
}

/// How a guest logs in.
struct Login<'a> {
    /// `None` leaves qemu's default name.
    initiator: Option<&'a str>,
    /// `None` if the volume has no access list.
    entry: Option<&'a AccessEntry>,
}

pub(super) fn print(view: &ClusterView, volume: &VolumeInfo, flags: &Flags, part: Part) -> Outcome {
    crate::volume::check_not_share(view, volume)?;
    if volume.protocol() != Protocol::Iscsi {
        let name = &volume.name;
        let error = ErrorKind::WrongState.error(format!(
            "volume {name} uses NVMe/TCP, which qemu does not speak"
        ));
        let next = format!(
            "give the guest the device of `cluster connect-volume {name}`, or run `cluster export-volume {name} --protocol iscsi`"
        );
        return Err(error.next(next).into());
    }
    let name = &volume.name;
    let login = Login::choose(volume, flags.initiator.as_deref())?;
    let secret = login.secret(volume);
    if part == Part::Secret {
        let missing =
            ErrorKind::NotFound.error(format!("the login to volume {name} needs no CHAP secret"));
        render::line(secret.ok_or(missing.next("use --libvirt=disk alone"))?);
        return Ok(());
    }
    let (host, port) = portal(view, volume)?;
    render::line(login.disk(
        volume,
        &view.iqn(name),
        (&host, port),
        flags.target.as_deref().unwrap_or("vda"),
    ));
    if let Some((secret, id)) = secret.zip(login.secret_id(volume))
        && part == Part::All
    {
        render::line(secret);
        render::aside(format!(
            "on each hypervisor, pass the secret's XML to `virsh secret-define`, then run `virsh secret-set-value {id} \
             --interactive`"
        ));
    }
    Ok(())
}

/// qemu uses one portal, so only a floating address survives the loss of a gateway.
fn portal(view: &ClusterView, volume: &VolumeInfo) -> Outcome<(String, u16)> {
    let name = &volume.name;
    let portals = view.portals(volume);
    let chosen = portals
        .iter()
        .find(|portal| portal.role == PortalRole::Floating)
        .or(portals.first());
    let Some((chosen, (host, port))) =
        chosen.and_then(|portal| Some((portal, address::split(&portal.address)?)))
    else {
        let error = ErrorKind::WrongState.error(format!("volume {name} is not exported"));
        return Err(error
            .next(format!("run `cluster export-volume {name}`"))
            .into());
    };
    let gateway = &chosen.gateway;
    if view.is_remote(gateway) {
        let error = ErrorKind::WrongState.error(format!(
            "volume {name} is exported by remote gateway {gateway}"
        ));
        return Err(error
            .next(format!(
                "run `cluster connect-volume {name}` there, and give the guest that device"
            ))
            .into());
    }
    if volume.partner().is_some() && chosen.role != PortalRole::Floating {
        render::aside(format!(
            "warning: qemu has no multipath, and uses only {gateway}; see `cluster export-volume {name} --floating-ip`"
        ));
    }
    if matches!(view.reach(volume), Some(Ok(Reach::HostOf(_)))) {
        render::aside(format!(
            "only guests on {gateway}'s host can use its loopback portal; see `cluster set-portal`"
        ));
    }
    Ok((host.to_owned(), port))
}

impl<'a> Login<'a> {
    fn choose(volume: &'a VolumeInfo, initiator: Option<&'a str>) -> Outcome<Self> {
        let name = &volume.name;
        let access = &volume.access;
        if !access.restricted {
            return Ok(Self {
                initiator: initiator.filter(|it| *it != ANY_INITIATOR),
                entry: None,
            });
        }
        // Only the host that generated a secret knows it.
        let is_usable =
            |entry: &&AccessEntry| entry.chap.as_ref().is_none_or(|chap| !chap.generated);
        let usable: Vec<&AccessEntry> = match initiator {
            Some(initiator) => access
                .entry_for(initiator)
                .into_iter()
                .filter(is_usable)
                .collect(),
            None => access.entries.iter().filter(is_usable).collect(),
        };
        match usable[..] {
            [entry] => {
                let initiator = initiator.unwrap_or(&entry.initiator);
                Ok(Self {
                    initiator: Some(initiator).filter(|it| *it != ANY_INITIATOR),
                    entry: Some(entry),
                })
            }
            [] => {
                let error = ErrorKind::WrongState
                    .error(format!("volume {name} has no access entry for the guest"));
                let initiator = initiator.unwrap_or("IQN");
                Err(error
                    .next(format!("run `cluster allow-initiator {name} {initiator}`"))
                    .into())
            }
            _ => {
                let names: Vec<&str> = usable
                    .iter()
                    .map(|entry| entry.initiator.as_str())
                    .collect();
                Err(Failure::usage(format!(
                    "volume {name} admits several initiators: {}",
                    names.join(", ")
                ))
                .next("choose the guest's name with --initiator"))
            }
        }
    }

    /// A migration needs the same id on every hypervisor, so it derives from the volume and the
    /// entry.
    fn secret_id(&self, volume: &VolumeInfo) -> Option<Uuid> {
        let entry = self.entry.filter(|entry| entry.chap.is_some())?;
        Some(Uuid::new_v5(&volume.id.0, entry.initiator.as_bytes()))
    }

    fn secret(&self, volume: &VolumeInfo) -> Option<String> {
        let id = self.secret_id(volume)?;
        let initiator = escape(&self.entry?.initiator);
        let lines = [
            "<secret ephemeral='no' private='yes'>".to_owned(),
            format!("  <uuid>{id}</uuid>"),
            format!(
                "  <description>CHAP secret of {initiator} for md99 volume {}</description>",
                volume.name
            ),
            "  <usage type='iscsi'>".to_owned(),
            format!("    <target>md99-{id}</target>"),
            "  </usage>".to_owned(),
            "</secret>".to_owned(),
        ];
        Some(lines.join("\n"))
    }

    fn disk(
        &self,
        volume: &VolumeInfo,
        iqn: &str,
        (host, port): (&str, u16),
        device: &str,
    ) -> String {
        let mut lines = vec![
            "<disk type='network' device='disk'>".to_owned(),
            "  <driver name='qemu' type='raw' cache='none' discard='unmap'/>".to_owned(),
            format!("  <source protocol='iscsi' name='{iqn}/0'>"),
            format!("    <host name='{host}' port='{port}'/>"),
        ];
        if let Some((chap, id)) = self
            .entry
            .and_then(|entry| entry.chap.as_ref())
            .zip(self.secret_id(volume))
        {
            lines.push(format!("    <auth username='{}'>", escape(&chap.user)));
            lines.push(format!("      <secret type='iscsi' uuid='{id}'/>"));
            lines.push("    </auth>".to_owned());
        }
        if let Some(initiator) = self.initiator {
            lines.push("    <initiator>".to_owned());
            lines.push(format!("      <iqn name='{}'/>", escape(initiator)));
            lines.push("    </initiator>".to_owned());
        }
        let bus = if device.starts_with("vd") {
            "virtio"
        } else {
            "scsi"
        };
        let scsi = &volume.options.scsi;
        let serial = volume.id.0.simple().to_string();
        lines.push("  </source>".to_owned());
        lines.push(format!("  <target dev='{device}' bus='{bus}'/>"));
        lines.push(format!(
            "  <blockio logical_block_size='{}' physical_block_size='4096'/>",
            scsi.block_bytes()
        ));
        lines.push(format!("  <serial>{}</serial>", &serial[..SERIAL_CHARS]));
        // qemu refuses to open a write-protected LUN for writing.
        if scsi.read_only || self.entry.is_some_and(|entry| entry.read_only) {
            lines.push("  <readonly/>".to_owned());
        }
        lines.push("</disk>".to_owned());
        lines.join("\n")
    }
}

/// Makes text safe in an element, and in an attribute with single quotes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('\'', "&apos;")
}

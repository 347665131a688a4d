//! The commands that install a program on the host's distribution.

use crate::root::Root;
use crate::tool::Tool;
use crate::{Failure, Outcome};

/// A package that md99 may ask for.
#[derive(Clone, Copy, Debug)]
pub enum Package {
    Iscsi,
    Multipath,
    Dmsetup,
    Lvm,
    UtilLinux,
    Mount,
    Fuse,
    Nbdfuse,
    Guestmount,
    E2fsprogs,
    NfsServer,
}

impl Package {
    /// One of the package's programs.
    pub fn tool(self, program: &str) -> Outcome<Tool> {
        Tool::find(program).ok_or_else(|| {
            Failure::new(format!("{program} is not installed")).next(self.advice(Root::Own))
        })
    }

    /// The next step for a host that lacks the package.
    pub fn advice(self, root: Root) -> String {
        let file = root.path(root.resolve("/etc/os-release".as_ref()));
        self.advice_for(&proto_base::file::read_text(file).unwrap_or_default())
    }

    fn advice_for(self, os_release: &str) -> String {
        let (debian, red_hat) = match self {
            Self::Iscsi => ("open-iscsi", "iscsi-initiator-utils"),
            Self::Multipath => ("multipath-tools", "device-mapper-multipath"),
            Self::Dmsetup => ("dmsetup", "device-mapper"),
            Self::Lvm => ("lvm2", "lvm2"),
            Self::UtilLinux => ("util-linux", "util-linux"),
            Self::Mount => ("mount", "util-linux"),
            Self::Fuse => ("fuse3", "fuse"),
            Self::Nbdfuse => ("libnbd-bin", "nbdfuse"),
            Self::Guestmount => ("guestmount", "libguestfs"),
            Self::E2fsprogs => ("e2fsprogs", "e2fsprogs"),
            Self::NfsServer => ("nfs-kernel-server", "nfs-utils"),
        };
        let values = os_release
            .lines()
            .filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
        for family in values.flat_map(|value| value.split([' ', '"', '\''])) {
            match family {
                "debian" | "ubuntu" => return format!("run `apt-get install {debian}`"),
                "rhel" | "fedora" | "centos" => return format!("run `dnf install {red_hat}`"),
                _ => {}
            }
        }
        format!("install the host's package for it, which Debian calls {debian}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_names_the_distributions_own_tool_and_package() {
        for (os_release, advice) in [
            (
                "VERSION_ID=\"12\"\nID=debian\n",
                "run `apt-get install open-iscsi`",
            ),
            (
                "ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n",
                "run `apt-get install open-iscsi`",
            ),
            ("ID=\"rhel\"\n", "run `dnf install iscsi-initiator-utils`"),
            (
                "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n",
                "run `dnf install iscsi-initiator-utils`",
            ),
            (
                "ID=talos\n",
                "install the host's package for it, which Debian calls open-iscsi",
            ),
        ] {
            assert_eq!(Package::Iscsi.advice_for(os_release), advice);
        }
    }
}

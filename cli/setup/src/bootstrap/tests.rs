use clap::Parser;

use super::facts::{Facts, Role};
use super::*;
use crate::upgrade::package::Package;

const VERSION: &str = "0.6.0 (build a)";
const DISK: &str = "disk /dev/sdb blank 1073741824 512 ";
const MEMBER: &str = "program 0.6.0 (build b)\nfile node.toml\ncluster c1\npool lvm:vg0";
const INSTALL: &str = "install this program and its units";
const CREATE: &str = "create volume group md99 on /dev/sdb (1 GiB)";
const INIT: &str = "create a new cluster with a node on lvm:md99";
const JOIN: &str = "join with a node on lvm:md99";

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: BootstrapArgs,
}

fn parse(options: &[&str]) -> Result<BootstrapArgs, String> {
    let line = Line::try_parse_from([&["bootstrap", "--ssh=root", "h1"], options].concat());
    line.map(|line| line.args)
        .map_err(|error| error.to_string())
}

/// The host `hNUMBER` at 10.0.0.NUMBER. Its `lines` take precedence over the defaults.
fn host(role: Role, number: u8, lines: &[&str]) -> Facts {
    Facts {
        host: format!("h{number}"),
        role,
        report: format!(
            "{}\nsystem deb amd64\nhostname h{number}.example\nmachine x86_64\naddress eth0 10.0.0.{number}/24",
            lines.join("\n")
        ),
        clock_offset_s: 0,
    }
}

fn server(number: u8, lines: &[&str]) -> Facts {
    host(Role::Server, number, lines)
}

/// Each host's steps and notes.
fn planned(options: &[&str], hosts: &[Facts]) -> Outcome<Vec<Vec<String>>> {
    let package =
        |format, description: &str| Package::parse("p".as_ref(), format, description).unwrap();
    let software = Software {
        version: VERSION.into(),
        machine: "x86_64",
        packages: vec![
            package(Format::Deb, "package md99 0.6.0-1 amd64"),
            package(Format::Deb, "package md99 0.5.0-1 arm64"),
            package(Format::Rpm, "package md99 0.6.0-2 x86_64"),
        ],
    };
    let plan = Plan::new(&parse(options).unwrap(), &software, hosts)?;
    let lines = plan.hosts.into_iter().map(|host| {
        host.steps
            .iter()
            .map(Step::words)
            .chain(host.notes)
            .collect()
    });
    Ok(lines.collect())
}

#[track_caller]
fn assert_refused(options: &[&str], hosts: &[Facts], says: &str) {
    let failure = planned(options, hosts).unwrap_err();
    assert!(
        failure.cause().contains(says) && failure.advice().is_some(),
        "{failure}"
    );
}

#[test]
fn the_first_bare_server_creates_the_cluster_and_the_rest_join() {
    let hosts = [
        server(1, &[DISK]),
        server(2, &[DISK]),
        host(Role::Client, 3, &[DISK]),
    ];
    let plan = planned(&[], &hosts).unwrap();
    assert_eq!(plan[0], [INSTALL, CREATE, INIT]);
    assert_eq!(plan[1], [INSTALL, CREATE, JOIN]);
    assert_eq!(plan[2], [INSTALL, "join with a gateway"]);
}

#[test]
fn each_host_gets_the_packages_of_its_system_and_role() {
    let bare = "lacks lvm\nlacks iscsiadm\nlacks smartctl";
    let hosts = [
        server(1, &[DISK, bare]),
        host(Role::Client, 2, &["system rpm x86_64", bare]),
    ];
    let plan = planned(&["--package=p"], &hosts).unwrap();
    assert_eq!(
        plan[0][..2],
        [
            "install lvm2, smartmontools",
            "install the package md99 0.6.0-1"
        ]
    );
    assert_eq!(
        plan[1][..2],
        [
            "install iscsi-initiator-utils",
            "install the package md99 0.6.0-2"
        ]
    );
    assert_refused(
        &["--package=p"],
        &[server(1, &[DISK, "system deb arm64"])],
        "version 0.5.0",
    );
}

#[test]
fn shares_and_multipath_prepare_new_and_old_gateways_but_no_server() {
    const OPEN: &str = "open TCP 3260, 4420, 8009, 2049 in ufw for 10.0.0.0/24";
    const START: &str = "enable and start multipathd";
    let bare = "lacks nfsdcld\nlacks multipathd\nfirewall ufw";
    let gateway = "program 0.6.0 (build b)\nfile gateway.toml\ncluster c1\nportal 127.0.0.1:3260";
    let hosts = [
        server(1, &[MEMBER, "file admin", bare]),
        host(Role::Client, 2, &[gateway, "lacks nft\nfirewall ufw"]),
        host(Role::Client, 3, &[bare]),
    ];
    let plan = planned(&["--shares", "--multipath"], &hosts).unwrap();
    assert!(plan[0].is_empty());
    let note = "its portal stays on loopback; run `md99 set-portal 10.0.0.2` there";
    assert_eq!(plan[1], [START, OPEN, note]);
    let install = "install nfs-kernel-server, multipath-tools";
    assert_eq!(
        plan[2][..4],
        [install, INSTALL, "disable the unit nfs-server", START]
    );
    assert_eq!(plan[2][5..], [OPEN, "join with a gateway"]);
    assert!(planned(&[], &hosts).unwrap()[1].is_empty());
}

#[test]
fn a_partly_installed_package_is_repaired_before_anything_else() {
    for state in ["half-installed", "unpacked", "half-configured"] {
        let report = format!("{state} 0.6.0-1\nprogram {VERSION}\nlacks lvm");
        let hosts = [server(1, &[DISK, &report])];
        assert_refused(&[], &hosts, "partly installed");
        assert_eq!(
            planned(&["--package=p"], &hosts).unwrap(),
            [[
                "install the package md99 0.6.0-1",
                "install lvm2",
                CREATE,
                INIT
            ]]
        );
    }
}

#[test]
fn only_a_disk_that_is_reported_as_blank_is_used() {
    let others = "disk /dev/sdc used it holds ext4\ndisk /dev/sdd \ndisk /dev/sde blank";
    let expected = [
        INSTALL,
        CREATE,
        INIT,
        "leave /dev/sdc alone: it holds ext4",
        "leave /dev/sdd alone: it could not be examined",
        "leave /dev/sde alone: it could not be examined",
    ];
    assert_eq!(
        planned(&[], &[server(1, &[DISK, others])]).unwrap(),
        [expected]
    );
    assert_refused(
        &["--pool=/srv/pool"],
        &[server(1, &[others])],
        "no blank disk",
    );
}

#[test]
fn a_repetition_continues_after_the_last_finished_step() {
    let prepared = format!("program {VERSION}\ndisk /dev/sdb pool\ngroup 0");
    let journal = |founds_cluster: bool| {
        let journal = serde_json::json!({
            "cluster": "c1", "first": "10.0.0.2:7400", "founds_cluster": founds_cluster, "options": "",
        });
        format!("file node.pending\npending {journal}")
    };
    let hosts = [server(1, &[&prepared]), server(2, &[&prepared])];
    assert_eq!(planned(&[], &hosts).unwrap(), [[INIT], [JOIN]]);
    let hosts = [
        server(1, &[&prepared]),
        server(2, &[&prepared, &journal(true)]),
    ];
    assert_eq!(planned(&[], &hosts).unwrap(), [[JOIN], [INIT]]);
    let hosts = [
        server(1, &[MEMBER, "file admin"]),
        server(2, &[&prepared, &journal(false), "port 7400"]),
    ];
    assert_eq!(planned(&[], &hosts).unwrap(), [vec![], vec![JOIN]]);
    let hosts = [host(Role::Hyperconverged, 1, &[MEMBER, "file admin"])];
    assert_eq!(
        planned(&[], &hosts).unwrap(),
        [["join with a gateway and a node on lvm:vg0"]]
    );
}

#[test]
fn a_further_host_joins_even_if_it_is_named_first_and_members_stay_untouched() {
    let hosts = [
        server(1, &[DISK]),
        server(
            2,
            &[MEMBER, "file admin", DISK, "lacks nft", "firewall ufw"],
        ),
    ];
    let plan = planned(&["--package=p"], &hosts).unwrap();
    assert_eq!(
        plan,
        [
            vec!["install the package md99 0.6.0-1", CREATE, JOIN],
            vec![]
        ]
    );
}

#[test]
fn a_portal_is_opened_only_to_its_subnet() {
    let hosts = [host(Role::Hyperconverged, 1, &[DISK, "firewall firewalld"])];
    let expected = [
        "open TCP 7400, 7401, 7410 in firewalld",
        "open TCP 3260, 4420, 8009 in firewalld for 10.0.0.0/24",
    ];
    assert_eq!(planned(&[], &hosts).unwrap()[0][1..3], expected);
    assert_eq!(
        planned(&["--keep-firewall"], &hosts).unwrap()[0][..2],
        [INSTALL, CREATE]
    );
}

#[test]
fn an_unfit_host_is_refused() {
    for (line, says) in [
        ("lacks systemd", "systemd"),
        ("lacks wipefs", "wipefs"),
        ("hostname localhost.localdomain", "cannot be its name"),
        ("hostname h1", "both named h1"),
        ("port 7401", "in use"),
        ("machine aarch64", "aarch64"),
        ("installed 0.5.0-1", "has md99 0.5.0-1"),
        ("file gateway.toml", "another role"),
        ("has witness", "already a witness"),
        ("group 0", "already has a volume group"),
        ("group 3\ndisk /dev/sdc pool", "already has a volume group"),
        ("disk /dev/sdc blank 1073741824 4096 ", "sector sizes"),
        (MEMBER, "admin identity"),
    ] {
        assert_refused(&[], &[server(1, &[DISK]), server(2, &[line, DISK])], says);
    }
    assert_refused(&[], &[server(1, &[])], "needs storage");
}

#[test]
fn hosts_that_do_not_fit_together_are_refused() {
    let shared = "disk /dev/sdb blank 1073741824 512 0x5000 serial";
    assert_refused(
        &[],
        &[server(1, &[shared]), server(2, &[shared])],
        "the same disk",
    );
    assert_refused(
        &[],
        &[server(1, &[MEMBER]), server(2, &["cluster c2", MEMBER])],
        "different clusters",
    );
    let late = Facts {
        clock_offset_s: -301,
        ..server(2, &[DISK])
    };
    assert_refused(&[], &[server(1, &[DISK]), late], "differ by 301 s");
}

#[test]
fn the_storage_address_is_chosen_or_asked_for() {
    let nat = "address nat 10.0.2.15/24\nroute nat";
    let second = "address eth1 10.9.0.1/24";
    let chosen = |lines: &[&str], network: &str, peer: &str| {
        let hosts = [server(1, lines), server(2, &[nat])];
        let address = address::choose(&hosts[0], &hosts, network.parse().ok(), peer.parse().ok());
        address.map_or_else(
            |failure| failure.to_string(),
            |it| it.net.addr().to_string(),
        )
    };
    assert_eq!(
        chosen(&[nat, "address eth0 fd00::1/64"], "", ""),
        "10.0.0.1"
    );
    assert_eq!(chosen(&[second, "route eth1"], "", ""), "10.9.0.1");
    assert_eq!(chosen(&[second, "route eth1"], "", "10.0.0.2"), "10.0.0.1");
    assert_eq!(
        chosen(&[second, "route eth0", "listen 10.9.0.1:7400"], "", ""),
        "10.9.0.1"
    );
    assert_eq!(
        chosen(&["address eth0 fd00::1/64"], "fd00::/8", ""),
        "fd00::1"
    );
    assert!(chosen(&[second], "", "").contains("several addresses"));
    assert!(chosen(&[], "10.9.0.0/24", "").contains("no address"));
}

#[test]
fn bad_arguments_are_refused_before_any_login() {
    for (option, says) in [
        ("--disks=/dev/sdb;true", "wildcards"),
        ("--disks=/dev/$(true)", "wildcards"),
        ("--disks=sdb", "below /dev"),
        ("/dev/sdc", "in quotes"),
        ("root@h2", "--ssh"),
        ("--pool=/dev/sdb", "--disks"),
        ("--pool=vg0", "lvm:VG"),
        ("--client=h1", "twice"),
        ("--package=missing.deb", "not an existing"),
    ] {
        let checked =
            parse(&[option]).and_then(|args| args.check().map_err(|failure| failure.to_string()));
        let error = checked.unwrap_err();
        assert!(error.contains(says), "{error}");
    }
}

//! Each cut leaves two hosts fully connected. Every kind of volume must stay usable through them.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cli::load::{INITIATOR, Initiator, Load, LoadSpec, Mix};
use proto::cluster::Protocol;

use super::*;

const MAX_STALL_MS: f64 = 10_000.0;
/// The long test keeps each cut for longer than a lease and a stall.
const HOLD: Duration = Duration::from_secs(18);
/// The clusters that the long test runs side by side, unless `MD99_CLUSTERS` is set.
const CLUSTERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    /// From one server to another.
    Link(u8, u8),
    Into(u8),
    OutOf(u8),
    /// Both into and out of one server.
    Around(u8),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Traffic {
    /// This includes the replies to the receiver's own connections.
    Packets,
    LargePackets,
    AllPorts,
    ControlPort,
    DataPort,
    GatewayPort,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Cut(Place, Traffic);

fn next(server: u8) -> u8 {
    server % 3 + 1
}

impl Cut {
    fn all() -> Vec<Self> {
        use Traffic::*;
        let mut all = Vec::new();
        for server in SERVERS {
            for other in [next(server), next(next(server))] {
                let link = Place::Link(server, other);
                all.extend([Packets, ControlPort, DataPort, GatewayPort].map(|it| Self(link, it)));
            }
            for side in [Place::Into(server), Place::OutOf(server)] {
                all.extend([Packets, AllPorts, ControlPort, DataPort].map(|it| Self(side, it)));
            }
            all.push(Self(Place::Link(server, next(server)), LargePackets));
            all.push(Self(Place::Into(server), LargePackets));
            all.push(Self(Place::Around(server), LargePackets));
        }
        all
    }

    fn apply(self, servers: &Servers) {
        let filter = match self.1 {
            Traffic::Packets => "",
            Traffic::LargePackets => "meta length > 1400",
            Traffic::AllPorts => "tcp dport 7400-7410",
            Traffic::ControlPort => "tcp dport 7400",
            Traffic::DataPort => "tcp dport 7401",
            Traffic::GatewayPort => "tcp dport 7410",
        };
        let directions = match self.0 {
            Place::Link(from, to) => vec![(from, to)],
            Place::Into(to) => vec![(next(to), to), (next(next(to)), to)],
            Place::OutOf(from) => vec![(from, next(from)), (from, next(next(from)))],
            Place::Around(server) => {
                Self(Place::Into(server), self.1).apply(servers);
                return Self(Place::OutOf(server), self.1).apply(servers);
            }
        };
        for (from, to) in directions {
            servers.drop_packets(from, to, filter);
        }
    }

    /// A server of the pair that stays connected.
    fn survivor(self) -> u8 {
        match self.0 {
            Place::Link(from, to) => SERVERS
                .into_iter()
                .find(|it| ![from, to].contains(it))
                .unwrap(),
            Place::Into(server) | Place::OutOf(server) | Place::Around(server) => next(server),
        }
    }

    /// Whether this server's gateway reaches no other server's member, and so can hold no lease.
    fn strands(self, server: u8) -> bool {
        match self {
            Self(Place::OutOf(_), Traffic::DataPort) => false,
            Self(Place::OutOf(it), _) | Self(Place::Into(it), Traffic::Packets) => it == server,
            _ => false,
        }
    }

    /// `status` must have one of these phrases.
    fn names(self) -> Vec<String> {
        match self.0 {
            Place::Link(from, to) => {
                let fault = if self.1 == Traffic::LargePackets {
                    "drops packets above 1400"
                } else {
                    "is broken"
                };
                vec![format!(
                    "the link between server{} and server{} {fault}",
                    from.min(to),
                    from.max(to)
                )]
            }
            Place::Into(server) | Place::Around(server) if self.1 == Traffic::LargePackets => {
                vec![format!("the links of server{server} to")]
            }
            Place::Into(server) | Place::OutOf(server) | Place::Around(server) => {
                let mut names = vec![format!("server{server} is cut off")];
                if self.strands(server) {
                    names.push(format!("server{server} has been down"));
                }
                names
            }
        }
    }
}

struct Volume {
    name: String,
    /// It has no path until the operator exports it elsewhere.
    needs_export: bool,
    load: Load,
}

/// Gives each owner one volume of every kind, with a load on the path that will survive.
async fn start_volumes(servers: &Servers, cut: Cut, owners: &[u8]) -> Vec<Volume> {
    let client = cli::config::Cluster::find(Some(&servers.client_config())).unwrap();
    let kinds = [
        ("single", 1, Protocol::Iscsi),
        ("single", 2, Protocol::Iscsi),
        ("paired", 1, Protocol::Iscsi),
        ("paired", 2, Protocol::Iscsi),
        ("paired", 2, Protocol::Nvme),
    ];
    let mut volumes = Vec::new();
    for &owner in owners {
        for (kind, min_in_sync, protocol) in kinds {
            let name = format!("s{owner}-{kind}-min{min_in_sync}-{protocol}");
            let has_partner = kind == "paired";
            let mut create = format!(
                "cluster create-volume {name} --size 1M --min-in-sync {min_in_sync} --protocol {protocol} --gateway server{owner}-gw"
            );
            let mut paths = vec![owner, next(owner)];
            if has_partner {
                create += &format!(" --gateway server{}-gw", next(owner));
                let narrow = [Place::Into(owner), Place::Around(owner)]
                    .map(|place| Cut(place, Traffic::LargePackets));
                if cut.strands(owner) || narrow.contains(&cut) {
                    paths.reverse();
                }
            } else {
                paths.push(next(next(owner)));
            }
            servers.ok(1, &create);
            let view = client.status(false).await.unwrap().view;
            let export = view.volume_named(&name).unwrap().export.clone();
            assert_eq!(
                export,
                Some(format!("server{owner}-gw")),
                "{name} moved before the cut"
            );
            let (port, target) = match protocol {
                Protocol::Iscsi => (3260, view.iqn(&name)),
                Protocol::Nvme => (4420, view.nqn(&name)),
            };
            let portal = |server: &u8| SocketAddr::from(([10, 0, 0, *server], port));
            let initiator = Initiator::name_in(protocol, INITIATOR);
            let spec = LoadSpec {
                chap: cli::volume::access::admit(&client, &name, &initiator)
                    .await
                    .unwrap(),
                other_portals: paths[1..].iter().map(portal).collect(),
                depth: 1,
                area: Some(128 << 10),
                pause: Duration::from_millis(200),
                mix: Mix {
                    read: 15,
                    ..Mix::default()
                },
                patience: WAIT_TIMEOUT,
                ..LoadSpec::new(portal(&paths[0]), target, volumes.len() as u64)
            };
            volumes.push(Volume {
                name,
                needs_export: cut.strands(owner) && !has_partner,
                load: Load::start(spec).await.unwrap(),
            });
        }
    }
    volumes
}

/// Waits until each load has completed so many further commands that writes are among them.
fn wait_writes(volumes: &[Volume]) {
    let goals: Vec<u64> = volumes
        .iter()
        .map(|it| it.load.total_commands() + 10)
        .collect();
    wait_until("writes to every volume", || {
        let mut stalled = Vec::new();
        for (Volume { name, load, .. }, goal) in volumes.iter().zip(&goals) {
            load.check()
                .unwrap_or_else(|error| panic!("{name}: {error}"));
            if load.total_commands() < *goal {
                stalled.push(name);
            }
        }
        if stalled.is_empty() {
            return Ok(());
        }
        Err(format!("{stalled:?}"))
    });
}

/// Passes `judge` the longest stall in milliseconds of each volume that has a surviving path. If it
/// panics, the daemons' logs are kept.
fn rehearse(cut: Cut, owners: &[u8], hold: Duration, judge: impl FnOnce(Vec<(String, f64)>)) {
    let Some(servers) = Servers::up() else { return };
    // Its threads inherit the client's network.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let volumes = runtime.block_on(start_volumes(&servers, cut, owners));
    servers.wait_healthy();

    cut.apply(&servers);
    let began = Instant::now();
    let survivor = cut.survivor();
    servers.wait_finding(survivor, &cut.names());
    for Volume { name, .. } in volumes.iter().filter(|it| it.needs_export) {
        servers.ok(
            survivor,
            &format!("cluster export-volume {name} --gateway server{survivor}-gw"),
        );
    }
    servers.ok(survivor, "cluster create-volume new --size 1M");
    std::thread::sleep(hold.saturating_sub(began.elapsed()));
    wait_writes(&volumes);
    servers.wait_finding(survivor, &cut.names());
    let served = volumes.iter().filter(|it| !it.needs_export);
    let stalls = served
        .map(|it| (it.name.clone(), it.load.take().longest_ms))
        .collect();

    servers.mend();
    servers.wait_healthy();
    for Volume { name, load, .. } in volumes {
        runtime.block_on(finish(load));
        servers.ok(survivor, &format!("cluster verify-volume {name}"));
    }
    judge(stalls);
}

#[test]
fn volumes_survive_a_deaf_leader() {
    rehearse(
        Cut(Place::Into(1), Traffic::Packets),
        &[1],
        Duration::ZERO,
        drop,
    );
}

#[test]
fn volumes_survive_a_firewalled_follower() {
    rehearse(
        Cut(Place::Into(2), Traffic::AllPorts),
        &[1],
        Duration::ZERO,
        drop,
    );
}

/// `MD99_CUTS` selects cuts by parts of their names, such as `Into(2);DataPort`.
#[test]
#[ignore = "part of the long test `network`"]
fn writes_resume_within_ten_seconds_of_every_cut() {
    let wanted = std::env::var("MD99_CUTS").unwrap_or_default();
    let mut cuts = Cut::all();
    cuts.retain(|cut| {
        wanted
            .split(';')
            .any(|part| format!("{cut:?}").contains(part))
    });
    assert!(!cuts.is_empty(), "MD99_CUTS matches no cut");
    let cuts = Mutex::new(cuts.into_iter());
    let failed = Mutex::new(Vec::new());
    let work = || {
        for cut in std::iter::from_fn(|| cuts.lock().unwrap().next()) {
            let thread = std::thread::Builder::new().name(format!("{cut:?}"));
            let case = thread.spawn(move || {
                rehearse(cut, &SERVERS, HOLD, |mut stalls| {
                    let (name, ms) = stalls.iter().max_by(|a, b| a.1.total_cmp(&b.1)).unwrap();
                    eprintln!("{cut:?}: longest stall {ms:.0} ms, of {name}");
                    stalls.retain(|(_, ms)| *ms > MAX_STALL_MS);
                    assert!(stalls.is_empty(), "{stalls:?}");
                });
            });
            if case.unwrap().join().is_err() {
                failed.lock().unwrap().push(cut);
            }
        }
    };
    let clusters = std::env::var("MD99_CLUSTERS").map_or(CLUSTERS, |it| it.parse().unwrap());
    assert!(clusters > 0, "MD99_CLUSTERS must be at least 1");
    std::thread::scope(|scope| {
        for _ in 0..clusters {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{failed:?}");
}

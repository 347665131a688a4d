//! One run: start the cluster, inject faults under load, heal, read everything back and give a
//! verdict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use cli::config::Cluster;
use cli::load::meter::Slow;
use cli::load::{Initiator, Load, LoadSpec, Measured, Rng};
use cli::{render, verify};
use client::block::SECTOR;
use client::control::ControlClient;
use proto::cluster::Protocol;
use proto::id::VolumeId;
use tokio::task::JoinHandle;

use super::Options;
use super::backups::Schedule;
use super::lab::{Kind as Role, Lab, POOLS, Place};
use super::operator::{self, CommandLine, Operation, Operator};
use super::plan::{Actions, Draw, FaultLedger, Kind, Plan};
use super::race::{self, Race};
use super::report::{self, Past};
use super::snapshots::Snapshots;
use super::watch::{Seen, Watch};

pub(super) const VOLUME: &str = "chaos";
pub(super) const REPLICAS: usize = 3;
/// The volume's size in bytes before the first resize.
pub(super) const SIZE: u64 = 192 << 20;
const MIRRORS: u32 = 3;
const CHUNK: u32 = 64 << 10;
/// The load's working set in bytes. The rest stays zero, apart from the race's sectors at the end.
const AREA: u64 = 48 << 20;
const SESSIONS: usize = 3;
const DEPTH: usize = 9;
const PAUSE: Duration = Duration::from_millis(4);
/// Initiators leave a gateway that answers no ping for this long.
const PING: Duration = Duration::from_secs(3);
/// The volume's initiator timeout, which bounds how late a stalled write may land.
const INITIATOR_TIMEOUT: Duration = Duration::from_secs(5);
/// Initiators wait this long before they change to the other gateway of a pair. It exceeds the
/// initiator timeout.
const PATH_TIMEOUT: Duration = Duration::from_secs(6);
/// The longest time that the target may be unreachable.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Faults come in rounds of this length. The cluster must recover after each round.
const ROUND: Duration = Duration::from_secs(30);
/// Timeout for that recovery.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for the cluster to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for moving an export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one drill's fault lasts.
const DRILL: Duration = Duration::from_secs(30);
/// The cluster must be healthy for this long before a drill.
const DRILL_REST: Duration = Duration::from_secs(4);
/// Number of slowest commands that the report lists.
const LONGEST_LISTED: usize = 5;
const TICK: Duration = Duration::from_millis(10);

/// Formats the time of day as the daemons' logs do.
pub(super) fn clock(at: SystemTime) -> String {
    jiff::Timestamp::try_from(at)
        .unwrap_or_default()
        .strftime("%H:%M:%S%.3f")
        .to_string()
}

pub(super) fn say(text: impl std::fmt::Display) {
    render::line(format!("{} {text}", clock(SystemTime::now())));
}

/// An active fault.
struct Active {
    kind: Kind,
    actions: Actions,
    from: Instant,
    until: Instant,
    what: String,
}

struct Chaos {
    lab: Lab,
    cluster: Cluster,
    volume: VolumeId,
    watch: Watch,
    load: Load,
    race: Race,
    ledger: FaultLedger,
    operator: Arc<Operator>,
    /// `None` in a basic run, and in drills, which measure.
    schedule: Option<Schedule>,
    /// The administrative operation in progress, with its start.
    operation: Option<(Operation, Instant, JoinHandle<Result<()>>)>,
    /// The completed operations, each with whether a fault overlapped it.
    performed: Vec<(Operation, bool)>,
    active: Vec<Active>,
    past: Vec<Past>,
    slow: Vec<Slow>,
    /// Totals of the load so far.
    sum: Measured,
    withheld: BTreeMap<&'static str, u64>,
    peak_kib: BTreeMap<Place, u64>,
    /// When the last fault ended.
    healed: Instant,
}

/// Runs the test. The process must be in private namespaces.
///
/// # Errors
/// Data was lost, or the cluster did not recover.
pub async fn run(options: &Options) -> Result<()> {
    let mut chaos = up(options).await?;
    let began = Instant::now();
    let outcome = if options.drills {
        chaos.drills().await
    } else {
        chaos.rounds(options).await
    };
    let outcome = match outcome {
        Ok(()) => chaos.end().await,
        Err(error) => Err(error),
    };
    chaos.report(began.elapsed());
    if outcome.is_err() {
        if let Some(seen) = chaos.watch.last() {
            say(format!(
                "seen last, {:.1} s ago:\n{}",
                seen.asked.elapsed().as_secs_f64(),
                seen.table
            ));
        }
        chaos.load.wrong().1.iter().for_each(say);
        chaos.lab.keep_disks();
    }
    outcome
}

async fn up(options: &Options) -> Result<Chaos> {
    let nodes = if options.basic { 3 } else { 4 };
    let mut lab = Lab::with_nodes(&options.dir, nodes, options.gateways).create(!options.basic)?;
    let mut voters = lab.of(Role::Node);
    voters.extend(lab.of(Role::Witness));
    for place in &voters {
        lab.start(*place)?;
    }
    let until = Instant::now() + START_TIMEOUT;
    let failed = |lab: &mut Lab, what: String| match lab.ended() {
        Some(ended) => anyhow!("{ended}"),
        None => anyhow!("{what}"),
    };
    let timeout = Duration::from_secs(3);
    let find = || {
        Cluster::with_patience(Some(&lab.config_path()), timeout)
            .map_err(|failure| anyhow!("{failure}"))
    };
    let cluster = find()?;
    let watched = find()?;
    let operated = find()?;
    while let Err(error) = ControlClient::init_as(cluster.control.tls(), &lab.definition).await {
        if Instant::now() > until {
            return Err(failed(&mut lab, format!("forming the cluster: {error}")));
        }
        tokio::time::sleep(TICK).await;
    }
    for place in lab.of(Role::Gateway) {
        lab.start(place)?;
    }
    let pools = nodes * POOLS as usize;
    loop {
        let ready = cluster.status(false).await.is_ok_and(|status| {
            status.view.security.secure
                && status.view.feature_level == proto::level::FeatureLevel::SUPPORTED
                && status.view.pools.len() == pools
                && status.view.gateways.len() == lab.of(Role::Gateway).len()
        });
        if ready {
            break;
        }
        if Instant::now() > until {
            return Err(failed(&mut lab, "the cluster did not become ready".into()));
        }
        tokio::time::sleep(TICK).await;
    }
    let commands = CommandLine::of(&lab);
    let protocol = options.protocol;
    create_volume(&commands, &lab, options.basic, protocol).await?;
    let info = cluster.control.volume_named(VOLUME).await?;
    let volume = info.id;
    let target = cluster.control.status(false).await?.view.target_name(&info);
    let portals: Vec<_> = lab
        .of(Role::Gateway)
        .iter()
        .map(|place| lab.members[*place].portal_for(protocol))
        .collect();
    let admit = async |initiator| {
        let initiator = Initiator::name_in(protocol, initiator);
        cli::volume::access::admit(&cluster, VOLUME, &initiator)
            .await
            .map_err(|failure| anyhow!("{failure}"))
    };
    let chap = admit(cli::load::INITIATOR).await?;
    let racer = admit(race::INITIATOR).await?;
    let path_timeout = if options.basic {
        Duration::ZERO
    } else {
        PATH_TIMEOUT
    };
    let spec = LoadSpec {
        chap,
        path_timeout,
        depth: DEPTH,
        sessions: SESSIONS,
        other_portals: portals[1..].to_vec(),
        ping: Some(PING),
        area: Some(AREA),
        pause: PAUSE,
        patience: OUTAGE_TIMEOUT,
        ..LoadSpec::new(portals[0], target, options.seed)
    };
    let load = Load::start(spec.clone()).await?;
    let sectors = load.device_bytes() / SECTOR;
    let line = |initiator, chap, number: u8| {
        // Half of these sessions begin at the partner.
        let mut portals = portals.clone();
        let first = usize::from(number) % portals.len();
        portals.rotate_left(first);
        let spec = LoadSpec {
            portal: portals.remove(0),
            other_portals: portals,
            ..spec.clone()
        };
        Initiator::new(&spec, initiator, chap, number)
    };
    let racing = |number| line(race::INITIATOR, racer.clone(), number);
    let race = Race::start_on(racing, sectors, options.seed, OUTAGE_TIMEOUT);
    let line = line(operator::INITIATOR, admit(operator::INITIATOR).await?, 1);
    let operator = Arc::new(Operator {
        commands,
        cluster: operated,
        line,
        snapshots: Snapshots::new(lab.key_file()),
    });
    let schedule = if options.basic || options.drills {
        None
    } else {
        Some(Schedule::start(&operator, &lab, volume).await?)
    };
    let watch = Watch::start(watched, &lab, VOLUME);
    let ledger = FaultLedger::new(&lab);
    Ok(Chaos {
        cluster,
        volume,
        watch,
        load,
        race,
        ledger,
        operator,
        schedule,
        operation: None,
        performed: Vec::new(),
        active: Vec::new(),
        past: Vec::new(),
        slow: Vec::new(),
        sum: Measured::default(),
        withheld: BTreeMap::new(),
        peak_kib: BTreeMap::new(),
        healed: Instant::now(),
        lab,
    })
}

async fn create_volume(
    commands: &CommandLine,
    lab: &Lab,
    is_basic: bool,
    protocol: Protocol,
) -> Result<()> {
    let mut words = format!(
        "create-volume {VOLUME} --size {SIZE} --replicas {REPLICAS} --stripes {MIRRORS} --chunk-size {CHUNK} \
         --initiator-timeout {}",
        INITIATOR_TIMEOUT.as_secs()
    );
    for gateway in lab
        .of(Role::Gateway)
        .into_iter()
        .take(if is_basic { 1 } else { 2 })
    {
        words += &format!(" --gateway {}", lab.name(gateway));
    }
    let key_file = lab.key_file().display().to_string();
    let mut args: Vec<&str> = words.split(' ').collect();
    if !is_basic {
        args.extend(["--key-file", &key_file]);
    }
    if protocol == Protocol::Nvme {
        args.extend(["--protocol", "nvme"]);
    }
    say(args.join(" "));
    commands.run(&args).await
}

impl Chaos {
    async fn rounds(&mut self, options: &Options) -> Result<()> {
        let mut plan = Plan::new(options.seed, &options.only);
        let end = Instant::now() + options.lasts;
        self.calm().await?;
        let mut rng = Rng::new(options.seed);
        let mut crowded = false;
        while Instant::now() < end {
            let round = end.min(Instant::now() + ROUND);
            while Instant::now() < round {
                let draw = plan.draw();
                self.wait(draw.gap).await?;
                if !options.basic {
                    self.operate(rng.draw());
                }
                self.try_it(&draw)?;
                // Every other round injects one fault at a time, to show the cost of each.
                while !crowded && !self.active.is_empty() {
                    self.wait(TICK).await?;
                }
                if !crowded {
                    self.wait(report::AFTERMATH).await?;
                }
            }
            self.calm().await?;
            crowded = !crowded;
        }
        Ok(())
    }

    /// Starts the next administrative operation, unless one is in progress.
    fn operate(&mut self, seed: u64) {
        if self.operation.is_none() {
            let operator = self.operator.clone();
            let next = Operation::ALL[self.performed.len() % Operation::ALL.len()];
            let task = tokio::spawn(async move { operator.perform(next, seed).await });
            self.operation = Some((next, Instant::now(), task));
        }
    }

    /// Records the administrative operation if it has ended.
    async fn collect_operation(&mut self) -> Result<()> {
        let Some((operation, began, task)) =
            self.operation.take_if(|(.., task)| task.is_finished())
        else {
            return Ok(());
        };
        task.await?.with_context(|| operation.name())?;
        self.performed
            .push((operation, !self.active.is_empty() || self.healed > began));
        say(format!(
            "  done: {}, after {:.1} s",
            operation.name(),
            began.elapsed().as_secs_f64()
        ));
        Ok(())
    }

    /// Runs each long fault alone, and reports its longest stall and its recovery time.
    async fn drills(&mut self) -> Result<()> {
        let drill = |kind, picks| Draw::drill(kind, DRILL, picks);
        let drills = [
            ("a node is stopped", drill(Kind::StopNodeLong, [1, 0, 0])),
            (
                "the raft leader is stopped",
                drill(Kind::StopLeader, [0, 0, 0]),
            ),
            ("a node is cut off", drill(Kind::IsolateNode, [1, 0, 0])),
            (
                "cut, gateway to node",
                drill(Kind::CutGatewayNodeOneWay, [1, 0, 0]),
            ),
            (
                "cut, node to gateway",
                drill(Kind::CutGatewayNodeOneWay, [1, 0, 1]),
            ),
            (
                "the raft leader is cut off",
                drill(Kind::IsolateLeader, [0, 0, 0]),
            ),
            (
                "the gateway is stopped",
                drill(Kind::StopGatewayLong, [0, 0, 0]),
            ),
            (
                "the gateway is cut off from the cluster",
                drill(Kind::IsolateGateway, [0, 0, 0]),
            ),
            ("a node's disk is full", drill(Kind::FullDisk, [1, 0, 0])),
        ];
        let mut lines = Vec::new();
        for (name, draw) in drills {
            self.calm().await?;
            self.wait(DRILL_REST).await?;
            self.measure();
            ensure!(self.try_it(&draw)?, "the drill could not be done: {name}");
            self.wait(DRILL - Duration::from_millis(100)).await?;
            let during = self.measure();
            let in_sync = self.watch.last().map_or(0, |seen| seen.in_sync.len());
            while !self.active.is_empty() {
                self.wait(TICK).await?;
            }
            let healed = self.healed;
            let nodes = self.lab.of(Role::Node).len();
            while !self
                .watch
                .last()
                .is_some_and(|seen| seen.asked > healed && seen.is_well(nodes))
            {
                ensure!(
                    healed.elapsed() < RECOVERY_TIMEOUT,
                    "not in sync {RECOVERY_TIMEOUT:?} after: {name}"
                );
                self.wait(TICK).await?;
            }
            let back = healed.elapsed();
            let after = self.calm().await?;
            lines.push([
                name.to_owned(),
                format!("{:.0} ms", during.longest_ms),
                during.commands.to_string(),
                in_sync.to_string(),
                format!("{:.0} ms", after.longest_ms),
                format!("{:.1} s", back.as_secs_f64()),
            ]);
            say(lines.last().expect("just added").join("  "));
        }
        let header = [
            "FAULT FOR 30 S",
            "LONGEST COMMAND",
            "ANSWERED",
            "NODES IN SYNC",
            "LONGEST AFTERWARDS",
            "IN SYNC AFTER",
        ];
        render::line(format!("\n{}", render::table(header, lines)));
        Ok(())
    }

    /// Injects a fault if it applies now and the ledger allows it.
    fn try_it(&mut self, draw: &Draw) -> Result<bool> {
        let Some(seen) = self.watch.last() else {
            bail!("the cluster never reported its status")
        };
        let allowed = draw.resolve(&self.lab, &seen).and_then(|actions| {
            self.ledger.allows(&actions, &self.lab)?;
            Ok(actions)
        });
        let actions = match allowed {
            Ok(actions) => actions,
            Err(why) => {
                *self.withheld.entry(why).or_default() += 1;
                return Ok(false);
            }
        };
        self.begin(draw, actions)?;
        Ok(true)
    }

    fn begin(&mut self, draw: &Draw, actions: Actions) -> Result<()> {
        let from = Instant::now();
        let what = actions.describe(&self.lab);
        say(format!(
            "{}: {what}, for {:.1} s",
            draw.kind.name(),
            draw.lasts.as_secs_f64()
        ));
        self.ledger.begins(&actions, &self.lab);
        for place in actions.kill.iter().chain(&actions.stop) {
            self.note_memory(*place);
        }
        actions
            .kill
            .iter()
            .try_for_each(|place| self.lab.kill(*place))?;
        actions
            .stop
            .iter()
            .try_for_each(|place| self.lab.stop(*place, true))?;
        actions
            .cut
            .iter()
            .try_for_each(|(from, to)| self.lab.cut(*from, *to))?;
        if let Some((a, b)) = actions.reset {
            tokio::task::block_in_place(|| self.lab.reset(a, b))?;
        }
        actions
            .fill
            .iter()
            .try_for_each(|place| self.lab.fill(*place))?;
        if let Some(gateway) = actions.export {
            self.export(self.lab.name(gateway).to_owned());
        }
        let until = Instant::now() + draw.lasts;
        self.active.push(Active {
            kind: draw.kind,
            actions,
            from,
            until,
            what,
        });
        Ok(())
    }

    fn export(&self, gateway: String) {
        let control = self.cluster.control.clone();
        let volume = self.volume;
        tokio::spawn(async move {
            let until = Instant::now() + EXPORT_TIMEOUT;
            loop {
                match control.export_volume(volume, Some(&gateway)).await {
                    Ok(_) => return,
                    Err(error) if Instant::now() > until => {
                        return say(format!(
                            "the volume could not be exported on {gateway}: {error}"
                        ));
                    }
                    Err(_) => tokio::time::sleep(TICK).await,
                }
            }
        });
    }

    fn undo(&mut self, active: Active) -> Result<()> {
        let Active {
            kind,
            actions,
            from,
            what,
            ..
        } = active;
        actions
            .cut
            .iter()
            .try_for_each(|(from, to)| self.lab.heal(*from, *to))?;
        actions
            .stop
            .iter()
            .try_for_each(|place| self.lab.stop(*place, false))?;
        actions
            .kill
            .iter()
            .try_for_each(|place| self.lab.start(*place))?;
        actions
            .fill
            .iter()
            .try_for_each(|place| tokio::task::block_in_place(|| self.lab.unfill(*place)))?;
        self.ledger.ended(&actions, &self.lab);
        self.past.push(Past {
            kind,
            from,
            to: Instant::now(),
        });
        self.healed = Instant::now();
        if !actions.cut.is_empty()
            || !actions.stop.is_empty()
            || !actions.kill.is_empty()
            || actions.fill.is_some()
        {
            say(format!("  over: {}: {what}", kind.name()));
        }
        Ok(())
    }

    /// Waits, ends the faults that are due, and checks for failures.
    async fn wait(&mut self, how_long: Duration) -> Result<()> {
        let until = Instant::now() + how_long;
        loop {
            let now = Instant::now();
            let over = |active: &Active| active.until <= now;
            while let Some(at) = self.active.iter().position(over) {
                let active = self.active.swap_remove(at);
                self.undo(active)?;
            }
            if let Some(ended) = self.lab.ended() {
                bail!("{ended}");
            }
            self.load.check()?;
            self.race.check()?;
            self.collect_operation().await?;
            if let Some(seen) = self.watch.last() {
                self.ledger.saw(&seen);
            }
            if Instant::now() >= until {
                return Ok(());
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Waits until no fault or operation is active, every node is in sync and commands complete.
    /// Returns the load's figures since the last measurement.
    async fn calm(&mut self) -> Result<Measured> {
        while !self.active.is_empty() || self.operation.is_some() {
            self.wait(TICK).await?;
        }
        let began = Instant::now();
        let before = self.load.commands();
        let nodes = self.lab.of(Role::Node).len();
        let well = |seen: &Seen| seen.asked > began && seen.is_well(nodes);
        loop {
            self.wait(TICK).await?;
            let seen = self.watch.last();
            let calm = seen.as_ref().is_some_and(well) && self.ledger.is_calm();
            if calm && self.load.commands() > before {
                break;
            }
            if began.elapsed() > RECOVERY_TIMEOUT {
                let answered = self.load.commands() - before;
                let seen = seen.map_or("nothing".into(), |seen| {
                    format!("{:?}\n{}", seen.in_sync, seen.table)
                });
                bail!(
                    "{RECOVERY_TIMEOUT:?} after the last fault: {answered} commands answered; in sync: {seen}"
                );
            }
        }
        let measured = self.measure();
        say(format!(
            "  calm: everything is in sync {:.1} s after the last fault",
            self.healed.elapsed().as_secs_f64()
        ));
        Ok(measured)
    }

    /// Returns the load's figures since the last call.
    fn measure(&mut self) -> Measured {
        self.slow.extend(self.load.take_slow());
        let measured = self.load.take();
        self.sum.commands += measured.commands;
        self.sum.reconnects += measured.reconnects;
        self.sum.longest_ms = self.sum.longest_ms.max(measured.longest_ms);
        measured
    }

    async fn end(&mut self) -> Result<()> {
        if let Some(schedule) = &self.schedule {
            schedule.stop(&self.operator).await?;
        }
        say("reading everything back");
        tokio::time::timeout(RECOVERY_TIMEOUT, self.load.stop())
            .await
            .context("the load's last commands")??;
        tokio::time::timeout(RECOVERY_TIMEOUT, self.race.finish())
            .await
            .context("the race's last requests")??;
        self.load
            .read_back(Some(SIZE - race::SECTORS * SECTOR))
            .await?;
        self.operator.read_back(SIZE).await?;
        say("comparing all replicas");
        let found = verify::compare(&self.cluster, VOLUME, false, true)
            .await
            .map_err(|failure| anyhow!("{failure}"))?;
        let differences = found.differences;
        let skipped = found.skipped.len();
        ensure!(
            differences == 0,
            "{differences} blocks differ between replicas"
        );
        ensure!(skipped == 0, "{skipped} replicas could not be compared");
        self.operator.snapshots.delete_last(&self.operator).await?;
        if let Some(schedule) = &self.schedule {
            schedule.check_restore(&self.operator).await?;
        }
        for place in 0..self.lab.members.len() {
            self.note_memory(place);
            let log = std::fs::read(self.lab.log_file(place))?;
            let log = String::from_utf8_lossy(&log);
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                bail!("{}: {line}", self.lab.name(place));
            }
        }
        Ok(())
    }

    fn note_memory(&mut self, place: Place) {
        if let Some(kib) = self.lab.peak_kib(place) {
            let peak = self.peak_kib.entry(place).or_default();
            *peak = (*peak).max(kib);
        }
    }

    fn report(&mut self, took: Duration) {
        self.measure();
        let measured = self.sum;
        let (raced, lost) = self.race.counts();
        let active = self.active.iter().map(|active| Past {
            kind: active.kind,
            from: active.from,
            to: Instant::now(),
        });
        let past: Vec<Past> = self.past.iter().copied().chain(active).collect();
        let header = ["FAULT", "TIMES", "LONGEST COMMAND, ALONE", "WITH OTHERS"];
        render::line(format!(
            "\n{}",
            render::table(header, report::stalls(&past, &self.slow))
        ));
        let operations = Operation::ALL.map(|operation| {
            let performed = self
                .performed
                .iter()
                .filter(|(other, _)| *other == operation);
            let overlapped = performed
                .clone()
                .filter(|(_, overlapped)| *overlapped)
                .count();
            [
                operation.name().to_owned(),
                performed.count().to_string(),
                overlapped.to_string(),
            ]
        });
        render::line(format!(
            "\n{}\n",
            render::table(["OPERATION", "COMPLETED", "DURING A FAULT"], operations)
        ));
        self.slow
            .sort_by_key(|command| std::cmp::Reverse(command.took));
        for command in self.slow.iter().take(LONGEST_LISTED) {
            let issued = SystemTime::now() - command.issued.elapsed();
            render::line(format!(
                "{} a command took {} ms",
                clock(issued),
                command.took.as_millis()
            ));
        }
        for (why, times) in &self.withheld {
            render::line(format!("withheld {times} times: {why}"));
        }
        let sessions = self.watch.sessions();
        let moves = sessions
            .windows(2)
            .filter(|pair| pair[0].1 != pair[1].1)
            .count();
        render::line(format!(
            "{} faults in {} s; {} commands answered, {raced} of racing initiators ({lost} lost with their session); \
             {} sessions of the volume seen, {moves} moves to the other gateway; {} new logins; longest command {:.0} ms",
            past.len(),
            took.as_secs(),
            measured.commands,
            sessions.len(),
            measured.reconnects,
            measured.longest_ms,
        ));
        let peaks = self
            .peak_kib
            .iter()
            .map(|(place, kib)| format!("{} {} MiB", self.lab.name(*place), kib >> 10));
        render::line(format!(
            "most memory: {}",
            peaks.collect::<Vec<_>>().join(", ")
        ));
    }
}

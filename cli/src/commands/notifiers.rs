//! `cluster add-notifier`, `list-notifiers`, `show-notifier`, `test-notifier` and `remove-notifier`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use cli_base::failure::ErrorKind;
use cli_daemon::local_members;
use cli_notify::{check_ca, program_file};
use client_admin::admin::{self, Admin, Differences};
use futures::FutureExt;
use node_daemon::daemon::config::NodeConfig;
use proto_cluster::cluster::{
    DEFAULT_NOTIFIER_DELAY_MS, ListedNotifier, NOTIFIER_HEARTBEATS_MS, Notifier, NotifierSpec,
    NotifierTarget, WebhookFormat, WebhookUrl,
};
use serde_json::json;
use uuid::Uuid;

use super::security::parse_lifetime;
use crate::commands::repeat::{self, IfExists, or_none};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{output, render};

/// The systemd units hide these directories from a daemon.
const HIDDEN_DIRS: [&str; 4] = ["/home", "/root", "/tmp", "/var/tmp"];

#[derive(Debug, Subcommand)]
#[allow(
    clippy::enum_variant_names,
    reason = "the variants are the commands' names"
)]
pub(crate) enum Verb {
    /// Call a webhook or a program when a problem or a warning appears, and when it clears
    AddNotifier(AddArgs),
    /// List notifiers, and whether their messages arrive
    ListNotifiers(ListArgs),
    /// Show one notifier: its settings and its open alerts
    ShowNotifier(ShowArgs),
    /// Send a test message through a notifier
    TestNotifier(NameArgs),
    /// Remove a notifier
    RemoveNotifier(RemoveArgs),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("receiver").required(true))]
pub(crate) struct AddArgs {
    /// The notifier's name
    name: String,
    /// POST each message to this URL; `-` reads the URL from standard input
    #[arg(long, group = "receiver", value_name = "URL")]
    webhook: Option<String>,
    /// Run this program on this host, with the message as JSON on its standard input
    #[arg(long, group = "receiver", value_name = "PROGRAM")]
    command: Option<PathBuf>,
    /// The webhook's format [default: json]
    #[arg(long, conflicts_with = "command",
          value_parser = PossibleValuesParser::new(WebhookFormat::WORDS.iter().copied())
              .try_map(|word| word.parse::<WebhookFormat>()))]
    format: Option<WebhookFormat>,
    /// The node or witness on this host that runs the program
    /// [default: its node, or else its witness]
    #[arg(long, conflicts_with = "webhook", value_name = "NAME")]
    member: Option<String>,
    /// How long a fault or a recovery must last before it is reported [default: 20s]
    #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
    delay: Option<u64>,
    /// Also send a heartbeat this often, so that an outside service notices when all hosts are down
    #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
    heartbeat: Option<u64>,
    /// Send only the heartbeat, as a GET request without a body
    #[arg(long, requires = "heartbeat", conflicts_with_all = ["command", "format", "delay"])]
    get: bool,
    /// Trust only the CA certificates in this PEM file; the cluster stores a copy
    #[arg(long, conflicts_with = "command", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Succeed if the notifier already exists with the same parameters
    #[arg(long)]
    if_not_exists: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NameArgs {
    /// The notifier
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The notifier
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The notifier
    name: String,
    #[command(flatten)]
    if_exists: IfExists,
}

/// The program of a command notifier.
struct Program {
    /// The configuration of the member that runs it.
    member_config: PathBuf,
    /// What its [`program_file`] holds.
    line: String,
}

fn parse_ms(text: &str) -> Result<u64, String> {
    let longest = Duration::from_millis(*NOTIFIER_HEARTBEATS_MS.end());
    parse_lifetime(text, longest).map(|duration| duration.as_millis() as u64)
}

pub(crate) async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    let cluster = Cluster::find(config)?;
    match verb {
        Verb::AddNotifier(args) => add(&cluster, args).await,
        Verb::ListNotifiers(args) => list(&cluster, args.json).await,
        Verb::ShowNotifier(args) => show(&cluster, args).await,
        Verb::TestNotifier(NameArgs { name }) => {
            cluster.admin().test_notifier(&name).await?;
            render::line(format!("notifier {name} delivered a test message"));
            render::result(&json!({"tested": name}));
            Ok(())
        }
        Verb::RemoveNotifier(RemoveArgs { name, if_exists }) => {
            let Some(removed) = if_exists.found(cluster.admin().remove_notifier(&name).await)?
            else {
                return Ok(());
            };
            // A file that stays behind on another host has no effect, because no later notifier
            // gets this id.
            for (path, _) in local_members::configured(&cluster) {
                _ = fs::remove_file(program_file(&path, removed.spec.id));
            }
            render::line(format!("removed notifier {name}"));
            render::result(&json!({"removed": name}));
            Ok(())
        }
    }
}

async fn add(cluster: &Cluster, args: AddArgs) -> Outcome {
    let mut program = None;
    let target = if let Some(path) = &args.command {
        let line = check_program(path)? + "\n";
        let (member_config, member) = choose_member(cluster, args.member.as_deref()).await?;
        program = Some(Program {
            member_config,
            line,
        });
        NotifierTarget::Command { member: member.id }
    } else {
        let url = read_url(args.webhook.unwrap_or_default())?;
        NotifierTarget::Webhook {
            url,
            format: args.format.unwrap_or(WebhookFormat::Json),
        }
    };
    let delay_ms = args.delay.unwrap_or(DEFAULT_NOTIFIER_DELAY_MS);
    let spec = NotifierSpec {
        id: Uuid::new_v4(),
        name: args.name,
        target,
        delay_ms,
        heartbeat_ms: args.heartbeat,
        ca: args.ca_file.as_deref().map(read_ca).transpose()?,
        get: args.get,
    };
    let admin = cluster.admin();
    let create = create(&admin, &spec, program.as_ref());
    let find_existing = || existing(&admin, &spec, program.as_ref()).boxed();
    if let Some(found) = repeat::create(args.if_not_exists, find_existing, create).await? {
        repeat::note_existing(&format!("notifier {}", found.name));
        render::result(&found);
        output::extend_result("created", json!(false));
    }
    Ok(())
}

async fn create(admin: &Admin, spec: &NotifierSpec, program: Option<&Program>) -> Outcome {
    let mut written = None;
    if let Some(program) = program {
        let file = program_file(&program.member_config, spec.id);
        // A witness does not run as root, and must be able to read it.
        proto_base::file::replace(&file, program.line.as_bytes(), 0o644).map_err(|error| {
            Failure::path(&file, "cannot write", error).next("run this command as root")
        })?;
        written = Some(file);
    }
    let added = admin
        .add_notifier(spec.clone())
        .await
        .inspect_err(|error| {
            // An unanswered request may still take effect.
            if let Some(file) = written
                && error.kind != ErrorKind::Unavailable
            {
                _ = fs::remove_file(file);
            }
        })?;
    let ListedNotifier {
        name, kind, target, ..
    } = &added;
    render::line(format!(
        "added notifier {name} ({kind}, {target}); try it with `cluster test-notifier {name}`"
    ));
    render::result(&added);
    output::extend_result("created", json!(true));
    Ok(())
}

/// The notifier that `wanted` describes, or `None` if its name is free.
async fn existing(
    admin: &Admin,
    wanted: &NotifierSpec,
    program: Option<&Program>,
) -> admin::Result<Option<ListedNotifier>> {
    let status = admin.status().await?;
    let mut notifiers = status.view.security.notifiers.iter();
    let Some(notifier) = notifiers.find(|it| it.spec.name == wanted.name) else {
        return Ok(None);
    };
    let id = notifier.spec.id;
    let found = notifier.listed(&status);
    let listed = Notifier::new(wanted.clone()).listed(&status);
    let mut all = Differences::default();
    all.compare("the target", &found.target, &listed.target);
    all.compare("the format", found.format, listed.format);
    all.compare("the delay", span(found.delay_ms), span(listed.delay_ms));
    let heartbeat = |it: &ListedNotifier| or_none(it.heartbeat_ms, span);
    all.compare("the heartbeat", heartbeat(&found), heartbeat(&listed));
    all.require(found.get == listed.get, "it differs in --get");
    if let Some(program) = program {
        let line = proto_base::file::read_text(program_file(&program.member_config, id));
        all.require(
            line.is_ok_and(|line| line == program.line),
            "it does not run this program",
        );
    }
    let object = format!("notifier {}", wanted.name);
    all.refuse(&object)?;

    // Only the members know the URL and the CA file. They accept an exact repetition.
    let mut secrets = Differences::default();
    match admin
        .add_notifier(NotifierSpec {
            id,
            ..wanted.clone()
        })
        .await
    {
        Ok(_) => {}
        Err(error) if error.kind == ErrorKind::AlreadyExists => secrets.require(
            false,
            "its URL or its CA file differs, or the leader is too old to compare them",
        ),
        Err(error) => return Err(error),
    }
    secrets.refuse(&object)?;
    Ok(Some(found))
}

fn span(ms: u64) -> String {
    render::span(Duration::from_millis(ms))
}

fn read_ca(file: &Path) -> Outcome<String> {
    let pem =
        proto_base::typed::read(file).map_err(|error| Failure::path(file, "cannot read", error))?;
    check_ca(&pem).map_err(|why| {
        Failure::usage(format!(
            "{} has an invalid certificate: {why}",
            file.display()
        ))
        .next("give the receiver's CA certificate in PEM")
    })?;
    Ok(pem)
}

fn read_url(mut url: String) -> Outcome<WebhookUrl> {
    if url == "-" {
        url = proto_base::typed::read_from(std::io::stdin()).map_err(|error| {
            Failure::usage(format!("cannot read the URL from standard input: {error}"))
        })?;
    }
    Ok(WebhookUrl::new(url.trim().to_owned()))
}

/// Returns the program's absolute path.
fn check_program(program: &Path) -> Outcome<String> {
    let is_executable = fs::metadata(program)
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    let path = if is_executable {
        std::path::absolute(program).ok()
    } else {
        None
    };
    let Some(text) = path.as_deref().and_then(Path::to_str) else {
        let failure = Failure::usage(format!("{} is not an executable file", program.display()));
        return Err(failure.next("give the path of a program or a script, without arguments"));
    };
    if let Some(dir) = HIDDEN_DIRS
        .iter()
        .find(|dir| Path::new(text).starts_with(dir))
    {
        render::aside(format!(
            "warning: a daemon under systemd cannot see {dir}; use /usr/local/bin instead"
        ));
    }
    Ok(text.to_owned())
}

async fn choose_member(cluster: &Cluster, wanted: Option<&str>) -> Outcome<(PathBuf, NodeConfig)> {
    let mut members = local_members::current(cluster).await?.into_iter();
    members
        .find(|(_, local)| wanted.is_none_or(|wanted| wanted == local.name))
        .ok_or_else(|| {
            let member = wanted.unwrap_or("a node or witness");
            let path = cluster.path.display();
            Failure::new(format!(
                "there is no readable configuration of {member} beside {path}"
            ))
            .of_kind(ErrorKind::NotFound)
            .next("run this command as root on the host of that member, or use --webhook")
        })
}

async fn list(cluster: &Cluster, as_json: bool) -> Outcome {
    let status = cluster.status(true).await?;
    let view = &status.view;
    let listed: Vec<ListedNotifier> = view
        .security
        .notifiers
        .iter()
        .map(|notifier| notifier.listed(&status))
        .collect();
    if as_json {
        render::json(&json!({"stale": status.stale, "notifiers": listed}));
        return Ok(());
    }
    render::warn_stale(status.stale);
    if listed.is_empty() {
        render::line("there are no notifiers; add one with `cluster add-notifier`");
        return Ok(());
    }
    let header = [
        "NAME",
        "KIND",
        "TARGET",
        "FORMAT",
        "DELAY",
        "HEARTBEAT",
        "OPEN",
        "STATE",
    ];
    render::line(render::table(header, listed.into_iter().map(row)));
    Ok(())
}

async fn show(cluster: &Cluster, args: ShowArgs) -> Outcome {
    let name = &args.name;
    let status = cluster.status(true).await?;
    let mut notifiers = status.view.security.notifiers.iter();
    let Some(notifier) = notifiers.find(|it| it.spec.name == *name) else {
        return Err(Failure::new(format!("there is no notifier {name}"))
            .of_kind(ErrorKind::NotFound)
            .next("`cluster list-notifiers` lists the notifiers"));
    };
    let listed = notifier.listed(&status);
    if args.json {
        let mut value = json!(listed);
        value["stale"] = json!(status.stale);
        render::json(&value);
        return Ok(());
    }
    render::warn_stale(status.stale);
    let [_, kind, target, format, delay, heartbeat, _, state] = row(listed);
    let mut fields = vec![
        ("kind", kind),
        ("target", target),
        ("format", format),
        ("delay", delay),
        ("heartbeat", heartbeat),
        ("state", state),
    ];
    fields.extend(notifier.open.iter().map(|it| ("open", it.cause.clone())));
    render::line(render::fields(&format!("notifier {name}"), fields));
    Ok(())
}

fn row(notifier: ListedNotifier) -> [String; 8] {
    [
        notifier.name,
        notifier.kind.to_owned(),
        notifier.target,
        if notifier.get {
            "GET".to_owned()
        } else {
            notifier.format.to_string()
        },
        span(notifier.delay_ms),
        notifier.heartbeat_ms.map_or_else(|| "-".to_owned(), span),
        notifier.open.len().to_string(),
        notifier.failure.map_or_else(
            || notifier.state.to_string(),
            |why| proto_base::text::printable(&why),
        ),
    ]
}

//! `cluster read-replicas`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use clap::Args;
use client::crypt::Cipher;
use client::volume::Stripe;
use node::recovery::image::{Block, Sources};
use node::recovery::survey::{self, FoundVolume};
use node::replica::layout::MAP_BLOCKS;
use node::store::FileProblem;
use node::store::offline::{OfflineReplica, replica_path};
use proto::cluster::VolumeSpec;
use proto::limits::BLOCK_SIZE;
use rustix::process::{Resource, Rlimit};

use crate::failure::{Failure, Outcome};
use crate::image::{Destination, LuksArgs, PIECE_BYTES, Writer};
use crate::keys::SecretArgs;
use crate::render;

/// How many levels of subdirectories are searched for replica files.
const MAX_DEPTH: u32 = 4;
/// How many ranges of bad or unverified blocks are listed.
const MAX_LISTED: usize = 20;

/// `cluster read-replicas`.
#[derive(Debug, Args)]
pub struct ReadReplicasArgs {
    /// Replica files, logical volumes, or directories to search for either; they are only read
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// The raw, sparse image to create; - is standard output
    #[arg(long, value_name = "IMAGE")]
    output: PathBuf,
    /// The volume's name or id, if the paths hold several volumes
    #[arg(long)]
    volume: Option<String>,
    /// Write the image even if a whole mirror is missing; its chunks read as zeroes
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    luks: LuksArgs,
    #[command(flatten)]
    secret: SecretArgs,
}

/// `cluster read-replicas`.
///
/// # Errors
/// If no image can be written, or if parts of the image that was written are missing or unverified.
pub async fn read_replicas(args: &ReadReplicasArgs) -> Outcome {
    let mut destination = Destination::check(&args.output)?;
    let replicas = open_all(&args.paths)?;
    let (spec, volume) = select(&replicas, args.volume.as_deref())?;
    let mirrors: Vec<_> = (0..spec.stripes).map(|position| sources(&spec, &volume, position, &destination)).collect();
    let lost: Vec<_> = (0..mirrors.len()).filter(|i| mirrors[*i].is_none()).map(|i| i.to_string()).collect();
    let lost =
        (!lost.is_empty()).then(|| format!("no replica holds mirror {} of volume {}", lost.join(", "), spec.name));
    if let Some(lost) = lost.as_ref().filter(|_| !args.partial) {
        return Err(Failure::new(lost).next("add the other pools' paths, or accept the gaps with --partial"));
    }
    let (key, luks) = args.luks.keys(&spec.name, &spec.options.encryption, &args.secret).await?;
    let writer = destination.start(&spec.name, spec.size, luks)?;
    let written = write_image(&spec, &mirrors, key.map(Cipher::new), writer);
    let (data_bytes, image) = written.map_err(|error| destination.failure(error))?;
    destination.finish(&spec.name, spec.size, data_bytes)?;
    let damage = [
        describe(image.bad, "had no good copy, and read as zeroes"),
        describe(image.unverified, "match no checksum, possibly because a crash interrupted their write"),
    ];
    let problems: Vec<_> = lost.into_iter().chain(damage.into_iter().flatten()).collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("the image is incomplete: {}", problems.join("; ")))
        .next("repeat with more replicas if there are any, and check the image's file system before you rely on it"))
}

fn warn(text: impl std::fmt::Display) {
    render::aside(format!("warning: {text}"));
}

/// Opens every replica. A damaged one is skipped, because the others may be enough.
fn open_all(paths: &[PathBuf]) -> Outcome<Vec<OfflineReplica>> {
    let mut files = BTreeSet::new();
    for path in paths {
        let path = path.canonicalize().map_err(|error| Failure::path(path, "cannot read", error))?;
        if path.is_dir() {
            search(&path, MAX_DEPTH, &mut files).map_err(|error| Failure::path(&path, "cannot search", error))?;
        } else {
            files.insert(replica_path(&path).unwrap_or(path));
        }
    }
    // Pools may hold thousands of replicas. If the limit cannot be raised, the opens report it.
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let mut replicas = Vec::new();
    for file in files {
        match OfflineReplica::open(&file, true) {
            Ok(replica) => {
                if replica.has_lost_writes {
                    warn(format!("{}: its write log is corrupted, so it may lack its last writes", file.display()));
                }
                replicas.push(replica);
            }
            Err(problem @ FileProblem::Locked { .. }) => {
                return Err(
                    Failure::new(problem.to_string()).next("stop its node, so that the replica does not change")
                );
            }
            Err(problem) => warn(format!("skipping {problem}")),
        }
    }
    Ok(replicas)
}

/// Finds replica files by their extension, and logical volumes by their name.
fn search(dir: &Path, depth: u32, files: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let (path, is_volume) = (entry.path(), entry.file_name().as_encoded_bytes().starts_with(b"md99-"));
        if entry.file_type()?.is_dir() {
            if let Some(Err(error)) = depth.checked_sub(1).map(|depth| search(&path, depth, files)) {
                warn(format!("skipping {}: {error}", path.display()));
            }
        } else if is_volume && entry.file_type()?.is_symlink() {
            files.insert(path.canonicalize().unwrap_or(path));
        } else {
            files.extend(replica_path(&path));
        }
    }
    Ok(())
}

fn select<'a>(
    replicas: &'a [OfflineReplica],
    wanted: Option<&str>,
) -> Outcome<(VolumeSpec, FoundVolume<'a, OfflineReplica>)> {
    let (mut names, mut matches) = (Vec::new(), Vec::new());
    for (id, volume) in survey::volumes(replicas) {
        let Some(spec) = volume.spec() else {
            warn(format!(
                "skipping volume {id}: no replica has a descriptor; a node writes one when it opens a replica"
            ));
            continue;
        };
        names.push(format!("{} ({id})", spec.name));
        if wanted.is_none_or(|wanted| wanted == spec.name || wanted == id.0.to_string()) {
            matches.push((spec, volume));
        }
    }
    match matches.pop() {
        Some(only) if matches.is_empty() => Ok(only),
        _ if names.is_empty() => Err(Failure::new("the paths hold no usable replica")
            .next("name pool directories, the replica files in them, or logical volumes such as /dev/VG/md99-*")),
        _ => Err(Failure::new(format!("the paths hold these volumes: {}", names.join(", ")))
            .next("choose one with --volume NAME, or by its id")),
    }
}

/// Chooses the replicas of one mirror, and reports the choice and its risk.
fn sources<'a>(
    spec: &VolumeSpec,
    volume: &FoundVolume<'a, OfflineReplica>,
    position: u32,
    destination: &Destination,
) -> Option<Sources<'a>> {
    let standing = survey::standing(volume.mirror(volume.mirror_at(position)?), None);
    let sources = Sources::of(&standing)?;
    let paths: Vec<_> = sources.current.iter().map(|replica| replica.path.display().to_string()).collect();
    destination.say(format!("mirror {position}: reading {}", paths.join(", ")));
    let found = standing.in_sync.len() + standing.stale.len();
    let expected = (spec.replicas as usize).max(standing.in_sync.len() + standing.missing.len());
    if standing.in_sync.is_empty() {
        warn(format!("mirror {position}: no in-sync replica was found, so the data is stale"));
    } else if found < expected || !standing.missing.is_empty() {
        let missing = expected.saturating_sub(found).max(standing.missing.len());
        warn(format!("mirror {position}: {missing} of {expected} replicas are missing, so the data may be stale"));
    }
    Some(sources)
}

/// The byte ranges of the volume that are not known to be right.
#[derive(Default)]
struct Damage {
    bad: Vec<Range<u64>>,
    unverified: Vec<Range<u64>>,
}

/// Puts the blocks of all mirrors in the volume's order.
#[derive(Default)]
struct Assembly {
    /// Runs of adjacent blocks that are not written yet, by their offset in the volume.
    runs: BTreeMap<u64, Vec<u8>>,
    damage: Damage,
}

impl Assembly {
    fn add(&mut self, offset: u64, block: Block) {
        let ranges = match block {
            Block::Verified(_) => None,
            Block::Unverified(_) => Some(&mut self.damage.unverified),
            Block::Bad => Some(&mut self.damage.bad),
        };
        if let Some(ranges) = ranges {
            let start = ranges.pop_if(|last| last.end == offset).map_or(offset, |last| last.start);
            ranges.push(start..offset + BLOCK_SIZE);
        }
        let (Block::Verified(bytes) | Block::Unverified(bytes)) = block else { return };
        match self.runs.range_mut(..offset).next_back() {
            Some((start, run)) if start + run.len() as u64 == offset && run.len() < PIECE_BYTES => run.extend(bytes),
            _ => _ = self.runs.insert(offset, bytes.to_vec()),
        }
    }
}

/// Returns how many bytes of the image are data.
fn write_image(
    spec: &VolumeSpec,
    mirrors: &[Option<Sources>],
    mut cipher: Option<Cipher>,
    mut writer: Writer,
) -> io::Result<(u64, Damage)> {
    let stripe = Stripe { chunk: spec.chunk_size.into(), width: spec.stripes.into() };
    let mut assembly = Assembly::default();
    let pages = mirrors.iter().flatten().map(Sources::pages).max().unwrap_or(0);
    for page in 0..pages {
        for (mirror, sources) in mirrors.iter().enumerate().filter_map(|(i, sources)| Some((i, sources.as_ref()?))) {
            sources.read_page(page, |block, contents| {
                let offset = stripe.volume_offset(mirror, block * BLOCK_SIZE);
                if offset < spec.size {
                    assembly.add(offset, contents);
                }
                Ok(())
            })?;
        }
        // The first mirror's next page begins with the lowest offset that has not been read.
        let unread =
            if page + 1 < pages { stripe.volume_offset(0, (page + 1) * MAP_BLOCKS * BLOCK_SIZE) } else { spec.size };
        for (offset, run) in assembly.runs.extract_if(..unread, |_, _| true) {
            match &mut cipher {
                Some(cipher) => writer.write(offset, &cipher.decrypt(offset, &run))?,
                None => writer.write(offset, &run)?,
            }
        }
    }
    Ok((writer.finish()?, assembly.damage))
}

fn describe(mut ranges: Vec<Range<u64>>, what: &str) -> Option<String> {
    ranges.sort_by_key(|range| range.start);
    let blocks = ranges.iter().map(|range| (range.end - range.start) / BLOCK_SIZE).reduce(|a, b| a + b)?;
    let listed: Vec<_> =
        ranges.iter().take(MAX_LISTED).map(|range| format!("{}-{}", range.start, range.end - 1)).collect();
    let more = if ranges.len() > MAX_LISTED { ", and more" } else { "" };
    Some(format!("{blocks} blocks {what} (bytes {}{more})", listed.join(", ")))
}

//! The flags and prompts that supply a secret. No secret is ever an argument, where `ps` would show
//! it.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use clap::Args;
use client_engine::crypt::{
    MAX_SECRET_BYTES, PassphraseFile, PassphraseLine, Secret, forbid_core_dumps,
};
use proto_cluster::cluster::{KdfCost, SecretKind};
use zeroize::Zeroizing;

use super::terminal;
use crate::failure::{ErrorKind, Failure, Outcome};
use crate::{render, size};

/// Attempts to type a passphrase.
const ATTEMPTS: u32 = 3;

/// Where a secret comes from. Without a flag it is a passphrase, from the terminal or from standard
/// input.
#[derive(Clone, Debug, Default, Args)]
#[group(id = "secret", multiple = false)]
pub struct SecretArgs {
    /// Use all bytes of this file as the encryption secret; - is standard input
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Use all bytes that this shell command prints as the encryption secret
    #[arg(long, value_name = "COMMAND")]
    pub key_command: Option<String>,
    /// Read the passphrase from the first line of this file instead of asking; - is standard input
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
    /// Standard input carries something else, so only the terminal can supply a passphrase.
    #[arg(skip)]
    pub stdin_is_taken: bool,
}

impl SecretArgs {
    /// Whether a flag names the source.
    pub fn is_given(&self) -> bool {
        self.key_file.is_some() || self.key_command.is_some() || self.passphrase_file.is_some()
    }

    /// Whether the user will be asked.
    fn is_typed(&self) -> bool {
        !self.is_given() && (self.stdin_is_taken || io::stdin().is_terminal())
    }

    /// How often a wrong secret is asked for.
    pub fn attempts(&self) -> u32 {
        if self.is_typed() { ATTEMPTS } else { 1 }
    }

    /// The secret of one of the slots of `what`.
    pub async fn existing(&self, volume: &str, what: &str) -> Outcome<Secret> {
        let (secret, file) = self
            .fetch(volume, &format!("Passphrase for {what}: "), false)
            .await?;
        if file == PassphraseFile::NotText {
            render::aside(
                "warning: the passphrase is not UTF-8 or UTF-16 text, and only its first line is used; if it is a binary \
                 key, give it as a key file, or replace the slot that was made from that line",
            );
        }
        Ok(secret)
    }

    /// The secret for a new slot of `what`. A passphrase is typed twice.
    pub async fn new_secret(&self, volume: &str, what: &str) -> Outcome<Secret> {
        let (secret, file) = self
            .fetch(volume, &format!("New passphrase for {what}: "), true)
            .await?;
        match file {
            PassphraseFile::OneLine => {}
            PassphraseFile::SeveralLines => {
                render::aside(
                    "warning: only the first line of the file is the passphrase; a key file is used whole",
                );
            }
            PassphraseFile::NotText => {
                let why = "the passphrase is not UTF-8 or UTF-16 text, and a binary key would be cut at its first newline";
                let next = "give a binary key with --key-file (--new-key-file in add-key), or save the text as UTF-8";
                return Err(Failure::new(why).of_kind(ErrorKind::Invalid).next(next));
            }
        }
        if self.is_typed()
            && self.fetch(volume, "Repeat it: ", true).await?.0.bytes() != secret.bytes()
        {
            return Err(Failure::new("the passphrases differ").next("repeat the command"));
        }
        Ok(secret)
    }

    /// Returns the secret, and what a passphrase's file holds. Any other source counts as one line.
    async fn fetch(
        &self,
        volume: &str,
        prompt: &str,
        is_new: bool,
    ) -> Outcome<(Secret, PassphraseFile)> {
        const FLAGS: &str = "give the secret with --key-file, --key-command or --passphrase-file";
        forbid_core_dumps();
        let named = |path: &Path| {
            let path = path.display().to_string();
            move |failure: Failure| failure.while_doing(&path)
        };
        let secret = match (&self.key_file, &self.key_command, &self.passphrase_file) {
            (Some(path), _, _) => Secret::read(SecretKind::KeyFile, self.open(path)?)
                .map_err(Failure::from)
                .map_err(named(path))?,
            (_, Some(command), _) => {
                Secret::from_command_on(command, volume, terminal::find()).await?
            }
            (_, _, Some(path)) => {
                let is_stdin = path == Path::new("-");
                return first_line(self.open(path)?, is_new && !is_stdin).map_err(named(path));
            }
            _ if self.is_typed() => match rpassword::prompt_password(prompt) {
                Ok(typed) => Secret::passphrase(typed)?,
                Err(error) => {
                    return Err(
                        Failure::new(format!("cannot ask for a passphrase: {error}")).next(FLAGS),
                    );
                }
            },
            _ => {
                let line = first_line(self.open(Path::new("-"))?, false);
                return line.map_err(|it| it.while_doing("standard input").next(FLAGS));
            }
        };
        Ok((secret, PassphraseFile::OneLine))
    }

    /// Standard input is read without its buffer, which could not be wiped.
    fn open(&self, path: &Path) -> Outcome<File> {
        let file = match path == Path::new("-") {
            true if self.stdin_is_taken => {
                return Err(Failure::usage(
                    "standard input cannot carry both the image and the secret",
                ));
            }
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(path),
        };
        file.map_err(|error| Failure::path(path, "cannot read the secret", error))
    }
}

/// Reads one line, and judges the file by what follows it too. The next line of a pipe may be
/// another passphrase, so only the pipe's last reader looks at it.
fn first_line(mut file: File, is_last_reader: bool) -> Outcome<(Secret, PassphraseFile)> {
    let mut rest = Zeroizing::new(vec![0; MAX_SECRET_BYTES]);
    let mut read = || {
        let line = PassphraseLine::read(&file)?;
        let rest_bytes = if file.metadata()?.is_file() {
            let at = file.stream_position()?;
            file.read_at(&mut rest, at)?
        } else if is_last_reader
            && rustix::io::ioctl_fionread(&file).is_ok_and(|waiting| waiting > 0)
        {
            file.read(&mut rest)?
        } else {
            0
        };
        io::Result::Ok((line, rest_bytes))
    };
    let (line, rest_bytes) =
        read().map_err(|error| Failure::new(format!("cannot read the passphrase: {error}")))?;
    Ok((Secret::from_line(&line)?, line.judge(&rest[..rest_bytes])))
}

/// How hard a new slot makes it to guess its secret.
#[derive(Debug, Args)]
#[group(skip)]
pub struct CostArgs {
    /// Memory that Argon2id needs for each attempt to unlock
    /// [default: 256MiB; 1MiB for a key of 32 bytes or more]
    #[arg(long, value_name = "SIZE", value_parser = memory_kib)]
    kdf_memory: Option<u32>,
    /// Passes of Argon2id over that memory [default: 4; 1 for a key of 32 bytes or more]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(*KdfCost::PASSES.end())))]
    kdf_passes: Option<u32>,
}

fn memory_kib(text: &str) -> Result<u32, String> {
    let kib = u32::try_from(size::parse(text).map_err(|bad| bad.to_string())? >> 10).ok();
    kib.filter(|kib| KdfCost::MEMORY_KIB.contains(kib))
        .ok_or("the memory must be from 64KiB to 4GiB".into())
}

impl CostArgs {
    pub fn is_given(&self) -> bool {
        self.kdf_memory.is_some() || self.kdf_passes.is_some()
    }

    pub fn cost(&self, secret: &Secret) -> KdfCost {
        let KdfCost { memory_kib, passes } = secret.default_cost();
        KdfCost {
            memory_kib: self.kdf_memory.unwrap_or(memory_kib),
            passes: self.kdf_passes.unwrap_or(passes),
        }
    }
}

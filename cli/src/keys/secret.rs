//! The flags and prompts that supply a secret. No secret is ever an argument, where `ps` would show it.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use clap::Args;
use client::crypt::{MAX_SECRET_BYTES, Secret, forbid_core_dumps};
use proto::cluster::{KdfCost, SecretKind};
use zeroize::Zeroizing;

use crate::failure::{Failure, Outcome};
use crate::size;

/// Where a secret comes from. Without a flag it is a passphrase, from the terminal or from standard input.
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
    pub(super) fn is_typed(&self) -> bool {
        !self.is_given() && (self.stdin_is_taken || io::stdin().is_terminal())
    }

    pub(super) async fn existing(&self, volume: &str) -> Outcome<Secret> {
        self.fetch(volume, &format!("Passphrase for volume {volume}: ")).await
    }

    /// The secret for a new slot of `what`. A passphrase is typed twice.
    pub async fn new_secret(&self, volume: &str, what: &str) -> Outcome<Secret> {
        let secret = self.fetch(volume, &format!("New passphrase for {what}: ")).await?;
        if self.is_typed() && self.fetch(volume, "Repeat it: ").await? != secret {
            return Err(Failure::new("the passphrases differ").next("repeat the command"));
        }
        Ok(secret)
    }

    async fn fetch(&self, volume: &str, prompt: &str) -> Outcome<Secret> {
        const FLAGS: &str = "give the secret with --key-file, --key-command or --passphrase-file";
        forbid_core_dumps();
        let named = |path: &Path| {
            let path = path.display().to_string();
            move |failure: Failure| failure.while_doing(&path)
        };
        match (&self.key_file, &self.key_command, &self.passphrase_file) {
            (Some(path), _, _) => {
                Secret::read(SecretKind::KeyFile, self.open(path)?).map_err(Failure::from).map_err(named(path))
            }
            (_, Some(command), _) => Ok(Secret::from_command(command, volume).await?),
            (_, _, Some(path)) => first_line(self.open(path)?).map_err(named(path)),
            _ if self.is_typed() => match rpassword::prompt_password(prompt) {
                Ok(typed) => Ok(Secret::passphrase(typed)?),
                Err(error) => Err(Failure::new(format!("cannot ask for a passphrase: {error}")).next(FLAGS)),
            },
            _ => first_line(self.open(Path::new("-"))?).map_err(|it| it.while_doing("standard input").next(FLAGS)),
        }
    }

    /// Standard input is read without its buffer, which could not be wiped.
    fn open(&self, path: &Path) -> Outcome<File> {
        let file = match path == Path::new("-") {
            true if self.stdin_is_taken => {
                return Err(Failure::usage("standard input cannot carry both the image and the secret"));
            }
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(path),
        };
        file.map_err(|error| Failure::path(path, "cannot read the secret", error))
    }
}

/// Reads no further than the newline, so that the next line can be another passphrase.
fn first_line(mut source: impl Read) -> Outcome<Secret> {
    let (mut line, mut byte) = (Zeroizing::new(Vec::with_capacity(MAX_SECRET_BYTES + 1)), [0]);
    while line.len() <= MAX_SECRET_BYTES {
        match source.read(&mut byte).map_err(|error| Failure::new(format!("cannot read the passphrase: {error}")))? {
            1 if byte != *b"\n" => line.push(byte[0]),
            _ => break,
        }
    }
    line.pop_if(|last| *last == b'\r');
    Ok(Secret::new(SecretKind::Passphrase, std::mem::take(&mut line))?)
}

/// How hard a new slot makes it to guess its secret.
#[derive(Debug, Args)]
#[group(skip)]
pub struct CostArgs {
    /// Memory that Argon2id needs for each attempt to unlock [default: 256MiB; 1MiB for a key of 32 bytes or more]
    #[arg(long, value_name = "SIZE", value_parser = memory_kib)]
    kdf_memory: Option<u32>,
    /// Passes of Argon2id over that memory [default: 4; 1 for a key of 32 bytes or more]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(*KdfCost::PASSES.end())))]
    kdf_passes: Option<u32>,
}

fn memory_kib(text: &str) -> Result<u32, String> {
    let kib = u32::try_from(size::parse(text).map_err(|bad| bad.to_string())? >> 10).ok();
    kib.filter(|kib| KdfCost::MEMORY_KIB.contains(kib)).ok_or("the memory must be from 64KiB to 4GiB".into())
}

impl CostArgs {
    pub fn is_given(&self) -> bool {
        self.kdf_memory.is_some() || self.kdf_passes.is_some()
    }

    pub fn cost(&self, secret: &Secret) -> KdfCost {
        let KdfCost { memory_kib, passes } = secret.default_cost();
        KdfCost { memory_kib: self.kdf_memory.unwrap_or(memory_kib), passes: self.kdf_passes.unwrap_or(passes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_is_one_line_without_its_ending() {
        let mut input = &b" one \ntwo\r\nthree"[..];
        for expected in [" one ", "two", "three"] {
            assert_eq!(first_line(&mut input).unwrap().bytes(), expected.as_bytes());
        }
        assert!(first_line(input).unwrap_err().to_string().contains("is empty"));
        assert!(first_line(io::repeat(b'x')).unwrap_err().to_string().contains("longer than"));
    }
}

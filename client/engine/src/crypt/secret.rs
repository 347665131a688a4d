//! The secrets that open key slots: passphrases, the contents of key files, and the output of key
//! commands.

use std::fmt;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use proto_cluster::cluster::{KdfCost, SecretKind};
use tokio::io::AsyncReadExt;
use zeroize::Zeroizing;

use super::KeyError;
use super::passphrase::{self, PassphraseLine};

/// A longer secret is refused.
pub const MAX_SECRET_BYTES: usize = 64 << 10;
/// A key file or a command's output of this length is taken to be random, so guessing needs no
/// slowing down.
const RANDOM_BYTES: usize = 32;
/// A key command that takes longer is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a key command that has a terminal, where it may wait for a person.
const TERMINAL_COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// A secret of 1 to [`MAX_SECRET_BYTES`], which is wiped when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    kind: SecretKind,
    bytes: Zeroizing<Vec<u8>>,
    /// The other spellings of a passphrase, with which an existing slot may have been made.
    alternatives: Vec<Zeroizing<Vec<u8>>>,
}

impl Secret {
    /// # Errors
    /// If `bytes` is empty or too long.
    pub fn new(kind: SecretKind, bytes: Vec<u8>) -> Result<Self, KeyError> {
        let secret = Self {
            kind,
            bytes: Zeroizing::new(bytes),
            alternatives: Vec::new(),
        };
        match secret.bytes.len() {
            0 => Err(KeyError::Unusable(format!("the {kind} is empty"))),
            1..=MAX_SECRET_BYTES => Ok(secret),
            _ => Err(KeyError::Unusable(format!(
                "the {kind} is longer than {} KiB",
                MAX_SECRET_BYTES >> 10
            ))),
        }
    }

    /// A passphrase. It opens a slot whether its accented letters were typed composed or
    /// decomposed.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn passphrase(text: String) -> Result<Self, KeyError> {
        let text = Zeroizing::new(text);
        Self::spelt(passphrase::spellings(&text, text.as_bytes()))
    }

    fn spelt(mut spellings: Vec<Zeroizing<Vec<u8>>>) -> Result<Self, KeyError> {
        let secret = Self::new(
            SecretKind::Passphrase,
            std::mem::take(&mut spellings.remove(0)),
        )?;
        Ok(Self {
            alternatives: spellings,
            ..secret
        })
    }

    /// Every byte of a key file, including a final newline. Blocks.
    ///
    /// # Errors
    /// If the file is unreadable, empty or too long.
    pub fn from_file(path: &Path) -> Result<Self, KeyError> {
        let read = std::fs::File::open(path)
            .map_err(unusable)
            .and_then(|file| Self::read(SecretKind::KeyFile, file));
        read.map_err(|error| unusable(format!("{}: {error}", path.display())))
    }

    /// Everything up to the end of `source`. Blocks.
    ///
    /// # Errors
    /// As for [`Self::from_file`].
    pub fn read(kind: SecretKind, source: impl Read) -> Result<Self, KeyError> {
        let mut bytes = buffer();
        source
            .take(MAX_SECRET_BYTES as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(unusable)?;
        Self::new(kind, std::mem::take(&mut bytes))
    }

    /// Every byte that `sh -c COMMAND` prints. The command finds the volume's name in
    /// `MD99_VOLUME`.
    ///
    /// # Errors
    /// If the command fails, takes more than a minute, or prints nothing or too much.
    pub async fn from_command(command: &str, volume: &str) -> Result<Self, KeyError> {
        Self::from_command_on(command, volume, None).await
    }

    pub fn kind(&self) -> SecretKind {
        self.kind
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The cost of a new slot for this secret, unless the user chooses one.
    pub fn default_cost(&self) -> KdfCost {
        if self.kind != SecretKind::Passphrase && self.bytes.len() >= RANDOM_BYTES {
            KdfCost {
                memory_kib: 1 << 10,
                passes: 1,
            }
        } else {
            KdfCost {
                memory_kib: 256 << 10,
                passes: 4,
            }
        }
    }
}

#[doc(hidden)]
impl Secret {
    /// The passphrase in a line of a file.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn from_line(line: &PassphraseLine) -> Result<Self, KeyError> {
        Self::spelt(line.spellings())
    }

    /// Like [`Self::from_command`]. With a `terminal` as its standard input, the command has ten
    /// minutes.
    ///
    /// # Errors
    /// As for [`Self::from_command`].
    pub async fn from_command_on(
        command: &str,
        volume: &str,
        terminal: Option<OwnedFd>,
    ) -> Result<Self, KeyError> {
        let timeout = if terminal.is_some() {
            TERMINAL_COMMAND_TIMEOUT
        } else {
            COMMAND_TIMEOUT
        };
        let input = terminal.map_or_else(Stdio::null, Stdio::from);
        let failed = |why: &dyn fmt::Display| unusable(format!("the key command failed: {why}"));
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell
            .args(["-c", command])
            .env("MD99_VOLUME", volume)
            .stdin(input)
            .stdout(Stdio::piped());
        let mut child = shell
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed(&error))?;
        let run = async {
            let mut bytes = buffer();
            let output = child.stdout.take().expect("the output is piped");
            output
                .take(MAX_SECRET_BYTES as u64 + 1)
                .read_to_end(&mut bytes)
                .await
                .map_err(|error| failed(&error))?;
            if bytes.len() > MAX_SECRET_BYTES {
                return Err(failed(&format!(
                    "it prints more than {} KiB",
                    MAX_SECRET_BYTES >> 10
                )));
            }
            match child.wait().await.map_err(|error| failed(&error))? {
                status if !status.success() => Err(failed(&status)),
                _ if bytes.is_empty() => Err(failed(&"it printed nothing")),
                _ => Self::new(SecretKind::Command, std::mem::take(&mut bytes)),
            }
        };
        let late = |_| {
            Err(failed(&format!(
                "it did not finish within {} s",
                timeout.as_secs()
            )))
        };
        tokio::time::timeout(timeout, run)
            .await
            .unwrap_or_else(late)
    }

    /// The byte strings to try on an existing slot, beginning with [`Self::bytes`].
    pub fn spellings(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&self.bytes)
            .chain(&self.alternatives)
            .map(|bytes| bytes.as_slice())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.kind)
    }
}

/// It never has to grow, which would leave a copy behind.
fn buffer() -> Zeroizing<Vec<u8>> {
    Zeroizing::new(Vec::with_capacity(2 * MAX_SECRET_BYTES))
}

fn unusable(why: impl ToString) -> KeyError {
    KeyError::Unusable(why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_must_succeed_and_print_a_bounded_secret() {
        let run = async |command| {
            Secret::from_command(command, "a;b")
                .await
                .map_err(|error| error.to_string())
        };
        assert_eq!(
            run("echo \"$MD99_VOLUME\"").await.unwrap().bytes(),
            b"a;b\n"
        );
        for (command, why) in [
            ("echo x; exit 3", "status: 3"),
            ("true", "nothing"),
            ("exec cat /dev/zero", "64 KiB"),
        ] {
            assert!(run(command).await.unwrap_err().contains(why), "{command}");
        }
    }

    #[test]
    fn an_empty_or_endless_key_file_is_refused() {
        for (path, why) in [
            ("/dev/null", "is empty"),
            ("/dev/zero", "longer than"),
            ("/", "directory"),
        ] {
            assert!(
                Secret::from_file(Path::new(path))
                    .unwrap_err()
                    .to_string()
                    .contains(why),
                "{path}"
            );
        }
    }
}

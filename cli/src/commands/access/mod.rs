//! The verbs that control which initiators may log in.

mod list;
mod sessions;

use std::io::Read;
use std::path::Path;

use clap::Subcommand;
use proto::cluster::{ChapIdentity, ChapSecret};
use zeroize::Zeroizing;

use crate::failure::{Failure, Outcome};

/// Bytes read from a secret file: more than any valid secret has.
const MAX_SECRET_FILE: usize = 1024;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Add an initiator to a volume's access list, or replace its entry; only listed initiators can then log in
    AllowInitiator(list::AllowArgs),
    /// Remove an initiator from a volume's access list, and end its sessions
    RevokeInitiator(list::RevokeArgs),
    /// List the initiators that are logged in
    ListSessions(sessions::ListArgs),
    /// End an initiator's sessions; it may log in again
    DisconnectInitiator(sessions::DisconnectArgs),
}

/// Runs one of these verbs.
pub async fn run(config: Option<&Path>, verb: Verb) -> Outcome {
    match verb {
        Verb::AllowInitiator(args) => list::allow(config, args).await,
        Verb::RevokeInitiator(args) => list::revoke(config, args).await,
        Verb::ListSessions(args) => sessions::list(config, args).await,
        Verb::DisconnectInitiator(args) => sessions::disconnect(config, args).await,
    }
}

/// A CHAP user with the secret in the file at `path`, or on standard input for `-`. A final line break is ignored.
pub(super) fn read_identity(user: &str, path: &Path) -> Outcome<ChapIdentity> {
    let mut text = Zeroizing::new(String::with_capacity(2 * MAX_SECRET_FILE));
    let mut read = |source: &mut dyn Read| source.take(MAX_SECRET_FILE as u64).read_to_string(&mut text);
    let outcome = match path == Path::new("-") {
        true => read(&mut std::io::stdin()),
        false => std::fs::File::open(path).and_then(|mut file| read(&mut file)),
    };
    let next = "make a secret with `(umask 077; openssl rand -base64 12 > FILE)`";
    outcome.map_err(|error| Failure::path(path, "cannot read the CHAP secret", error).next(next))?;
    let secret = ChapSecret::new(text.trim_end_matches(['\r', '\n']));
    let secret = secret.map_err(|why| Failure::usage(format!("{}: {why}", path.display())).next(next))?;
    Ok(ChapIdentity { user: user.to_owned(), secret })
}

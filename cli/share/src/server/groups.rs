//! Tells nfsd the groups of each user, because a call carries only 16. rpc.mountd does that for an
//! ordinary server with `--manage-gids`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cli_host::tool::Tool;
use cli_host::{Failure, Outcome};
use futures::{TryStreamExt, stream};
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use super::nfsd::CACHES;
use crate::{Attempt, sys};

/// How long nfsd keeps a user's groups. It asks again after half that time.
const LIFETIME_S: u64 = 600;
/// The same for a user whose groups are not known.
const UNKNOWN_LIFETIME_S: u64 = 30;
/// A directory client needs up to 10 s to give up on a dead server. A reclaim that waits for the
/// lookup must still end within the lease (F6).
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
/// Further lookups wait.
const MAX_LOOKUPS: usize = 8;
/// Further groups are left out. The kernel takes a line of less than 32 KiB.
const MAX_GROUPS: usize = 2048;
/// Root and `nobody`, who renew leases and probe the server. Those calls must not wait (F6).
const FIXED_USERS: [u32; 2] = [0, 65_534];

#[derive(Clone, Debug, PartialEq, Eq)]
struct Answer {
    /// Seconds since the Unix epoch.
    expiry_s: u64,
    groups: Vec<u32>,
}

/// The results of the lookups that have succeeded, by user.
#[derive(Default)]
struct Answers(BTreeMap<u32, Answer>);

impl Answers {
    /// `groups` is empty after a failed lookup. A directory service that is down looks the same as a
    /// deleted user, so the last result stands until it expires.
    fn on_lookup(&mut self, now_s: u64, user: u32, groups: Vec<u32>) -> Answer {
        self.0.retain(|_, answer| now_s < answer.expiry_s);
        if !groups.is_empty() {
            let expiry_s = now_s + LIFETIME_S;
            self.0.insert(user, Answer { expiry_s, groups });
        }
        self.0.get(&user).cloned().unwrap_or(Answer {
            expiry_s: now_s + UNKNOWN_LIFETIME_S,
            groups: Vec::new(),
        })
    }
}

/// nfsd asks for groups only while this is open.
pub struct Groups {
    channel: File,
    id: Arc<Tool>,
}

impl Groups {
    pub fn open() -> Outcome<Self> {
        let id = Tool::find("id").ok_or_else(|| {
            Failure::new("the program id is not installed").next("install coreutils")
        })?;
        let path = format!("{CACHES}/auth.unix.gid/channel");
        let channel = File::options().read(true).write(true).open(&path);
        let groups = Self {
            channel: channel.cannot(&format!("open {path}"))?,
            id: Arc::new(id),
        };
        for user in FIXED_USERS {
            let told = groups.tell(user, i32::MAX as u64, &[user]);
            told.cannot("tell nfsd a user's groups")?;
        }
        Ok(groups)
    }

    /// Answers until an error occurs. The threads of `host` have the host's network, which its
    /// directory service may need.
    pub async fn serve(&self, host: &Handle) -> io::Result<()> {
        let channel = sys::watch_for_input(self.channel.try_clone()?)?;
        let users = stream::try_unfold(&channel, |channel| async move {
            io::Result::Ok(Some((next_user(channel).await?, channel)))
        });
        let answers = &RefCell::new(Answers::default());
        users
            .try_for_each_concurrent(MAX_LOOKUPS, |user| async move {
                let groups = host.spawn(look_up(self.id.clone(), user)).await?;
                let now = SystemTime::now().duration_since(UNIX_EPOCH);
                let now_s = now.unwrap_or_default().as_secs();
                let answer = answers.borrow_mut().on_lookup(now_s, user, groups);
                self.tell(user, answer.expiry_s, &answer.groups)
            })
            .await
    }

    fn tell(&self, user: u32, expiry_s: u64, groups: &[u32]) -> io::Result<()> {
        let mut line = format!("{user} {expiry_s} {}", groups.len());
        line.extend(groups.iter().map(|group| format!(" {group}")));
        line.push('\n');
        (&self.channel).write_all(line.as_bytes())
    }
}

/// Each read returns one question, or nothing.
async fn next_user(channel: &AsyncFd<File>) -> io::Result<u32> {
    let mut line = [0; 32];
    loop {
        let mut ready = channel.readable().await?;
        let length = channel.get_ref().read(&mut line)?;
        if length > 0 {
            let user = String::from_utf8_lossy(&line[..length]).trim().parse();
            return user.map_err(io::Error::other);
        }
        ready.clear_ready();
    }
}

/// Returns no groups after any failure, so that no client can restart the server (F10).
async fn look_up(id: Arc<Tool>, user: u32) -> Vec<u32> {
    // The sign keeps the number from being taken for a name.
    let number = format!("+{user}");
    match id.run_within(LOOKUP_TIMEOUT, &["-G", &number], &[]).await {
        Ok(text) => {
            let groups = text.split_whitespace().filter_map(|it| it.parse().ok());
            // The kernel refuses the highest number.
            let valid = groups.filter(|group| *group != u32::MAX);
            valid.take(MAX_GROUPS).collect()
        }
        Err(failure) => {
            tracing::warn!(user, "cannot look up a user's groups: {failure}");
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_lookup_takes_no_groups_away_until_they_expire() {
        let mut answers = Answers::default();
        let first = answers.on_lookup(0, 7, vec![7, 8]);
        assert_eq!(answers.on_lookup(LIFETIME_S - 1, 7, Vec::new()), first);
        assert!(answers.on_lookup(1, 9, Vec::new()).groups.is_empty());
        let late = answers.on_lookup(LIFETIME_S, 7, Vec::new());
        assert!(late.groups.is_empty());
        assert_eq!(late.expiry_s, LIFETIME_S + UNKNOWN_LIFETIME_S);
    }

    #[test]
    fn successful_lookup_replaces_the_groups() {
        let mut answers = Answers::default();
        answers.on_lookup(0, 7, vec![7, 8]);
        assert_eq!(answers.on_lookup(1, 7, vec![7]).groups, [7]);
        assert_eq!(answers.on_lookup(2, 7, Vec::new()).groups, [7]);
    }
}

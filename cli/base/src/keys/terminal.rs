//! Finds the terminal on which a key command may ask the user.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, OwnedFd};

/// This process's terminal, unless it has none or runs in the background, where a read would stop
/// it.
pub(super) fn find() -> Option<OwnedFd> {
    // A standard stream is preferred, because programs such as gpg pass the terminal's real name
    // on.
    let streams = [
        io::stdin().as_fd().try_clone_to_owned(),
        io::stderr().as_fd().try_clone_to_owned(),
    ];
    let stream = streams.into_iter().flatten().find(OwnedFd::is_terminal);
    let terminal = stream.or_else(|| {
        File::options()
            .read(true)
            .write(true)
            .open("/dev/tty")
            .ok()
            .map(Into::into)
    })?;
    let is_background = rustix::termios::tcgetpgrp(&terminal)
        .is_ok_and(|group| group != rustix::process::getpgrp());
    (!is_background).then_some(terminal)
}

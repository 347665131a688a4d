//! Gives up root, the capabilities and the host's files, and limits the memory.

use std::io;

use rustix::io::Errno;
use rustix::process::{
    self, DumpableBehavior, Gid, Resource, Rlimit, Signal, Uid, set_parent_process_death_signal,
};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

/// The relay's user and group. Debian and systemd give this number to no account. `nobody` would
/// let other daemons send it signals.
const ID: u32 = 65_533;
/// The relay aborts at this limit, and its server restarts. Its limits on connections and buffers
/// keep clients from using more than about 1 GiB (F10).
const MEMORY_BYTES: u64 = 1536 << 20;

/// The working directory must be empty, and becomes the root. Most of these calls apply only to
/// their thread, so it refuses to run beside another.
pub fn confine() -> io::Result<()> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("the process already has threads"));
    }
    let memory = Rlimit {
        current: Some(MEMORY_BYTES),
        maximum: Some(MEMORY_BYTES),
    };
    process::setrlimit(Resource::Data, memory)?;
    process::chroot(".")?;
    thread::set_no_new_privs(true)?;
    for number in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << number);
        match thread::remove_capability_from_bounding_set(capability) {
            // The kernel has no further ones.
            Err(Errno::INVAL) => break,
            removed => removed?,
        }
    }
    let group = Gid::from_raw(ID);
    let user = Uid::from_raw(ID);
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)?;
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    thread::set_capabilities(None, none)?;
    // The change of user has reset both settings. Other shares' relays must not trace this one.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

//! Floating addresses. The gateway holds a volume's address while it owns the volume with a valid
//! lease.
//!
//! The address only leads initiators to the owner. Fencing does not depend on it (R1).

mod announce;
mod error;
mod interface;
mod nat;
mod program;
pub(super) mod share;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client_iscsi::iscsi::server::Portal;
use ipnet::IpNet;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{Reason, ReasonCode};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use self::error::FloatingError;
use self::interface::Interface;
use self::nat::Nat;
use super::Shared;

/// The kernel removes an address that is not renewed for this long, so a killed or frozen gateway
/// does not keep it.
const LIFETIME: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The first renewals are announced. They outlast the previous owner's copy of the address, which
/// may still answer ARP.
const ANNOUNCEMENTS: u32 = 8;
/// `floating_ip_command` is repeated at this interval, which corrects a late move by the previous
/// owner.
const COMMAND_INTERVAL: Duration = Duration::from_secs(60);
const COMMAND_RETRY: Duration = Duration::from_secs(3);

/// Why addresses are not held, for `cluster status`.
#[derive(Default)]
pub(super) struct Problems(Mutex<BTreeMap<(VolumeId, Step), Reason>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Address,
    Reservations,
    Command,
}

impl Problems {
    fn all(&self) -> MutexGuard<'_, BTreeMap<(VolumeId, Step), Reason>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn of(&self, volume: VolumeId) -> Vec<Reason> {
        self.all()
            .range((volume, Step::Address)..=(volume, Step::Command))
            .map(|(_, why)| why.clone())
            .collect()
    }
}

/// One address of one volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Floating {
    volume: VolumeId,
    name: String,
    address: IpNet,
    /// The share agent holds the address, so the gateway only runs `floating_ip_command`.
    is_share: bool,
}

/// A task that holds an address until the sender is dropped.
struct Holder(watch::Sender<()>, JoinHandle<()>);

impl Holder {
    async fn release(self) {
        drop(self.0);
        let _ = self.1.await;
    }
}

/// Holds the addresses of the leased volumes, and releases them all once `stop` completes. `portal`
/// is the address of the gateway's own portal.
pub(super) fn follow(
    shared: Arc<Shared>,
    portal: SocketAddr,
    stop: impl Future<Output = ()>,
) -> impl Future<Output = ()> {
    // The portal must know these addresses before it admits the first login.
    let nat = Arc::new(Nat::new(
        shared.config.floating_nat_addresses.clone(),
        portal,
        shared.registry.clone(),
    ));
    async move {
        let mut held = BTreeMap::new();
        tokio::select! {
            () = keep_up(&shared, portal, &nat, &mut held) => {}
            () = stop => {}
        }
        futures::future::join_all(held.into_values().map(Holder::release)).await;
    }
}

/// Whether a listener on `portal` also accepts connections to `ip`.
fn covers(portal: SocketAddr, ip: IpAddr) -> bool {
    portal.ip().is_unspecified() && (portal.is_ipv6() || ip.is_ipv4())
}

async fn keep_up(
    shared: &Arc<Shared>,
    portal: SocketAddr,
    nat: &Arc<Nat>,
    held: &mut BTreeMap<Floating, Holder>,
) {
    let mut leased = shared.leased.subscribe();
    // A gateway has a view before it has a lease.
    drop(leased.wait_for(|leased| !leased.is_empty()).await);
    let Some(mut views) = shared.views.get().cloned() else {
        return;
    };
    loop {
        let view = views.borrow_and_update();
        let floating = |id: &VolumeId| {
            let volume = view.volume(*id)?;
            Some(Floating {
                volume: *id,
                name: volume.name.clone(),
                address: volume.options.failover.floating_ip?,
                is_share: volume.share().is_some(),
            })
        };
        let wanted: Vec<Floating> = leased
            .borrow_and_update()
            .iter()
            .filter_map(floating)
            .collect();
        // Release first, because an address may pass from one volume to another.
        let unwanted: Vec<_> = held
            .extract_if(.., |floating, _| !wanted.contains(floating))
            .collect();
        futures::future::join_all(unwanted.into_iter().map(|(_, holder)| holder.release())).await;
        for floating in wanted {
            held.entry(floating.clone()).or_insert_with(|| {
                let (keep, released) = watch::channel(());
                Holder(
                    keep,
                    tokio::spawn(hold(
                        shared.clone(),
                        floating,
                        portal,
                        nat.clone(),
                        released,
                    )),
                )
            });
        }
        tokio::select! {
            () = views.changed() => {}
            _ = leased.changed() => {}
        }
    }
}

async fn hold(
    shared: Arc<Shared>,
    floating: Floating,
    portal: SocketAddr,
    nat: Arc<Nat>,
    mut released: watch::Receiver<()>,
) {
    let gateway = &shared.config.name;
    let address = floating.address;
    let report = |step: Step, problem: Option<Reason>| {
        let mut problems = shared.floating_problems.all();
        let Some(why) = problem else {
            return drop(problems.remove(&(floating.volume, step)));
        };
        if problems
            .insert((floating.volume, step), why.clone())
            .as_ref()
            != Some(&why)
        {
            tracing::warn!(volume = floating.name, "{why}");
        }
    };
    let not_taken = |why: FloatingError| {
        Reason::new(
            ReasonCode::FloatingAddressFailed,
            format!("{gateway} cannot take the floating address {address}: {why}"),
        )
    };
    let lock_out = || {
        let view = shared.views.get()?.borrow();
        view.volume(floating.volume)
            .filter(|volume| nat.endangers(volume))?;
        let cause = format!(
            "reservations that are made through the floating address {address} will not survive a failover"
        );
        Some(
            Reason::new(ReasonCode::FloatingAddressFailed, cause)
                .with_next("set floating_nat_addresses on both gateways"),
        )
    };
    let mut local = Local {
        shared: &shared,
        address: floating.address,
        portal,
        nat: &nat,
        interface: None,
        listener: None,
    };
    let renew = async {
        let mut announced = 0;
        loop {
            let outcome = local.renew(announced < ANNOUNCEMENTS).await;
            announced = if outcome.is_ok() {
                announced.saturating_add(1)
            } else {
                0
            };
            let is_translated = outcome.is_ok() && local.interface.is_none();
            report(Step::Address, outcome.err().map(not_taken));
            report(
                Step::Reservations,
                if is_translated { lock_out() } else { None },
            );
            sleep(RENEWAL_INTERVAL).await;
        }
    };
    let command = async {
        let Some(program) = &shared.config.floating_ip_command else {
            return std::future::pending().await;
        };
        loop {
            let outcome = move_here(program, &floating, &nat).await;
            if outcome.is_ok() && floating.is_share {
                shared.shares.note_moved(floating.volume);
            }
            let pause = if outcome.is_ok() {
                COMMAND_INTERVAL
            } else {
                COMMAND_RETRY
            };
            report(Step::Command, outcome.err().map(not_taken));
            sleep(pause).await;
        }
    };
    tokio::select! {
        () = renew, if !floating.is_share => {}
        () = command => {}
        _ = released.changed() => {}
    }
    shared.shares.forget_moved(floating.volume);
    local.release().await;
    for step in [Step::Address, Step::Reservations, Step::Command] {
        report(step, None);
    }
}

/// Runs `floating_ip_command`.
async fn move_here(program: &Path, floating: &Floating, nat: &Nat) -> Result<(), FloatingError> {
    let interface = Interface::for_address(floating.address)
        .await
        .ok()
        .flatten();
    let interface = interface.as_ref().map_or("", |interface| &interface.name);
    program::run(
        program,
        &[
            &floating.address.addr().to_string(),
            &floating.name,
            interface,
        ],
        &nat.variables(),
    )
    .await
    .map(drop)
}

/// The address on this host.
struct Local<'a> {
    shared: &'a Shared,
    address: IpNet,
    portal: SocketAddr,
    nat: &'a Nat,
    interface: Option<Interface>,
    listener: Option<JoinHandle<()>>,
}

impl Local<'_> {
    async fn renew(&mut self, announce: bool) -> Result<(), FloatingError> {
        // A gateway that serves only its own host must stay that way, whatever the cluster says.
        if self.portal.ip().is_loopback() && !self.address.addr().is_loopback() {
            return Err(FloatingError::LoopbackPortal);
        }
        if self.interface.is_none() {
            self.interface = Interface::for_address(self.address).await?;
        }
        let interface = match &self.interface {
            Some(interface) => interface,
            // The cloud translates such an address, and only the command moves it.
            None if self.shared.config.floating_ip_command.is_some() => return self.nat.listen(),
            None => return Err(FloatingError::NoInterface),
        };
        if let Err(why) = interface.add(self.address, LIFETIME).await {
            // The interface may have been replaced.
            self.interface = None;
            return Err(why);
        }
        let ip = self.address.addr();
        if self.listener.is_none() && !covers(self.portal, ip) {
            let addr = SocketAddr::new(ip, self.portal.port());
            let portal = Portal::bind(addr, self.shared.registry.clone());
            let portal = portal.map_err(|error| FloatingError::Listen {
                addr,
                why: error.to_string(),
            })?;
            self.listener = Some(tokio::spawn(portal.run(std::future::pending())));
            tracing::info!(%addr, interface = interface.name, "floating address taken");
        }
        if announce {
            announce::announce(interface, ip).map_err(FloatingError::Announce)
        } else {
            Ok(())
        }
    }

    async fn release(self) {
        if let Some(listener) = self.listener {
            listener.abort();
            let _ = listener.await;
        }
        if let Some(interface) = self.interface {
            // If this fails, the address expires.
            let _ = interface.remove(self.address).await;
            tracing::info!(address = %self.address, "floating address released");
        }
    }
}

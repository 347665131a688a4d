//! iSCSI as a front end: a volume's target, the links that carry forwarded commands to it, and the
//! portal's routes.
//!
//! An NVMe volume has a target too, which admits no session. Its partner follows the owner's health
//! through the link.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use client_control::control::ViewReceiver;
use client_export::Export;
use client_export::known_hosts::{KnownHosts, Successor};
use client_iscsi::iscsi::route::Route;
use client_iscsi::iscsi::server::{LoggedIn, PendingTargets, Registry};
use client_iscsi::iscsi::target::{SessionStatus, Target};
use client_iscsi::scsi::LogicalUnit;
use client_session::gateway::link_listener::{LinkListener, LinkListeners};
use futures::future::LocalBoxFuture;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{
    ClusterView, OpenedSession, Protocol, Reason, VolumeInfo, VolumeState,
};
use tokio::sync::{mpsc, watch};

use super::{FrontEnd, Offer, Server, Start};
use crate::gateway::GatewayConfig;
use crate::gateway::keys::Keys;

pub(in crate::gateway) struct Iscsi {
    gateway: String,
    is_remote: bool,
    registry: Registry,
    known_hosts: KnownHosts,
    listeners: watch::Sender<LinkListeners>,
}

impl Iscsi {
    pub(in crate::gateway) fn new(
        config: &GatewayConfig,
        registry: Registry,
        known_hosts: KnownHosts,
        listeners: watch::Sender<LinkListeners>,
    ) -> Self {
        Self {
            gateway: config.name.clone(),
            is_remote: config.remote,
            registry,
            known_hosts,
            listeners,
        }
    }

    /// Sessions move here by a redirect from another gateway, or with the floating address.
    fn successor(&self, volume: &VolumeInfo) -> Successor {
        let others = volume
            .gateways()
            .filter(|name| self.known_hosts.is_outdated(name))
            .map(str::to_owned);
        let owner = volume
            .export
            .as_ref()
            .filter(|owner| self.known_hosts.is_outdated(owner));
        let floating = owner
            .zip(volume.options.failover.floating_ip)
            .map(|(owner, _)| format!("{owner}/floating"));
        Successor {
            volume: volume.id,
            elsewhere: others.chain(floating).collect(),
        }
    }
}

impl FrontEnd for Iscsi {
    fn follow(&self, view: &ClusterView, is_current: bool, keys: &Keys) {
        let exported = view
            .volumes
            .iter()
            .filter(|it| it.export.is_some() && it.protocol() == Protocol::Iscsi);
        let owners = exported
            .clone()
            .filter_map(|volume| Some((view.iqn(&volume.name), volume.export.clone()?)));
        self.known_hosts.set_owners(owners.collect());
        self.known_hosts.follow(
            &exported
                .map(|volume| (view.iqn(&volume.name), self.successor(volume)))
                .collect(),
        );
        // The servers could use a route to send this host's initiators to a portal of their own,
        // which takes plaintext.
        if !self.is_remote {
            let is_recorded = |target: &str| {
                target
                    .rsplit(':')
                    .next()
                    .is_some_and(|name| keys.state(name).recorded.is_some())
            };
            let mut routes = Route::all(view, &self.gateway);
            routes.retain(|target, route| {
                matches!(route, Route::Here { .. }) || !is_recorded(target)
            });
            self.registry.route(routes);
        }
        if is_current && !view.stale {
            let exported = view
                .volumes
                .iter()
                .filter(|it| it.state == VolumeState::Ready && it.is_served_by(&self.gateway));
            let exported = exported.filter(|volume| volume.protocol() == Protocol::Iscsi);
            self.registry.expect(PendingTargets::These(
                exported.map(|volume| view.iqn(&volume.name)).collect(),
            ));
        }
    }

    fn open(
        &self,
        opened: &OpenedSession,
        lease_until: &Arc<AtomicU64>,
        views: &ViewReceiver,
    ) -> Option<(Box<dyn Offer>, Start)> {
        let is_iscsi = opened.volume.protocol() == Protocol::Iscsi;
        let iqn = views.borrow().iqn(&opened.volume.name);
        let (logins, arriving) = mpsc::unbounded_channel();
        let (listener, acceptor) = LinkListener::new(opened, lease_until, views);
        let offer = IscsiOffer {
            volume: opened.volume.id,
            iqn: iqn.clone(),
            registry: self.registry.clone(),
            logins: is_iscsi.then_some(logins),
            listeners: self.listeners.clone(),
            listener,
        };
        let start = move |export: Rc<Export>| -> Rc<dyn Server> {
            let target = Target::of_unit(iqn, LogicalUnit::of_export(export));
            if !is_iscsi {
                target.refuse_sessions();
            }
            acceptor.start(target.clone());
            target.clone().spawn_sessions(arriving);
            target
        };
        Some((Box::new(offer), Box::new(start)))
    }
}

struct IscsiOffer {
    volume: VolumeId,
    iqn: String,
    registry: Registry,
    /// `None` for a volume of another protocol.
    logins: Option<mpsc::UnboundedSender<LoggedIn>>,
    listeners: watch::Sender<LinkListeners>,
    listener: LinkListener,
}

impl Offer for IscsiOffer {
    fn set(&self, is_offered: bool) {
        if is_offered {
            for logins in self.logins.iter() {
                self.registry.add(&self.iqn, logins.clone());
            }
            self.listeners
                .send_modify(|all| drop(all.insert(self.volume, self.listener.clone())));
        } else {
            for logins in self.logins.iter() {
                self.registry.remove(&self.iqn, logins);
            }
            self.listeners
                .send_if_modified(|all| all.remove(&self.volume).is_some());
        }
    }

    fn warnings(&self) -> Vec<Reason> {
        let mut warnings = self.registry.warning_reasons(&self.iqn);
        warnings.extend(
            self.listeners
                .borrow()
                .get(&self.volume)
                .and_then(|listener| listener.warning(self.volume)),
        );
        warnings
    }
}

impl Server for Target {
    fn sessions(&self) -> Vec<SessionStatus> {
        Target::sessions(self)
    }

    fn expel(&self) {
        Target::expel(self);
    }

    fn close(&self, timeout: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(Target::close(self, timeout))
    }
}

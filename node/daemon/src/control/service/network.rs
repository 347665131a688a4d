//! The `Links` gRPC service, with which the leader collects the daemons' failing probes.

use std::sync::{MutexGuard, PoisonError};

use proto_cluster::json::from_document;
use proto_cluster::network::{LinkReport, Network};
use proto_grpc::pb::links_server::Links;
use proto_probe::Prober;
use proto_probe::table::LinkTable;

use super::hosts::is_listed;
use super::*;
use crate::control::driver::now;

impl Services {
    pub(crate) fn prober(&self) -> Prober {
        let formed = self.formed.clone();
        let own = Principal::member(self.config.role, self.config.id);
        Prober::new(own, move || {
            Some(formed.get()?.1.shown().borrow().view.clone())
        })
    }

    pub(super) fn network(&self) -> Network {
        self.link_table().network(now().boot_ms)
    }

    fn link_table(&self) -> MutexGuard<'_, LinkTable> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl Links for Services {
    async fn report_links(&self, rpc: Rpc<pb::LinksRequest>) -> Answer<pb::LinksReply> {
        let sender = caller(&rpc);
        let mut report: LinkReport = from_document("report", &rpc.get_ref().report).map_err(bad)?;
        if sender.principal().is_some_and(|it| *it != report.from) {
            return Err(Denied::forbidden(&sender, "report on another daemon's links").into());
        }
        let shown = self.handle()?.shown().borrow().clone();
        let leader = shown.leader;
        if leader.as_ref().is_none_or(|(id, _)| *id != self.config.id) {
            return Err(to_status(Refusal::NotLeader { leader }));
        }
        // This bounds the table.
        let view = &shown.view;
        report
            .failing
            .truncate(2 * view.members.len() + view.gateways.len());
        report.failing.retain(|probe| is_listed(view, &probe.to));
        let is_remote = matches!(&report.from, Principal::Gateway(name) if view.is_remote(name));
        if is_listed(view, &report.from) && !is_remote {
            self.link_table().record(now().boot_ms, report);
        }
        let leader = self.config.id.0;
        Ok(Response::new(pb::LinksReply { leader }))
    }
}

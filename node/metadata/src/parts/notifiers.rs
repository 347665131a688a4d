//! The notifiers, and what was reported to their receivers.

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Change, Members};
use crate::snapshot::BadSnapshot;

/// Beyond this many open alerts, a notifier forgets the oldest.
const MAX_OPEN: usize = 96;
/// A notifier remembers this many outages, for members that report one late.
const MAX_OUTAGES: usize = 16;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifierCommand {
    Change(NotifierRequest),
    Report { id: Uuid, report: NotifierReport },
}

/// By name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Notifiers(Vec<Notifier>);

impl Notifiers {
    /// With their secrets, which the conversion to a message removes.
    pub(crate) fn view(&self) -> Vec<Notifier> {
        self.0.clone()
    }

    pub(crate) fn apply(
        &mut self,
        command: NotifierCommand,
        members: &Members,
        change: &mut Change,
    ) -> Result<(), Refused> {
        match command {
            NotifierCommand::Change(NotifierRequest::Add(spec)) => self.add(spec, members)?,
            NotifierCommand::Change(NotifierRequest::Remove { id }) => {
                let at = self.position(id)?;
                self.0.remove(at);
            }
            NotifierCommand::Change(NotifierRequest::Test { id }) => {
                let at = self.position(id)?;
                self.0[at].tests_asked = self.0[at].tests_asked.saturating_add(1);
            }
            NotifierCommand::Report { id, report } => {
                let at = self.position(id)?;
                let updated = with_report(self.0[at].clone(), report);
                change.set(&mut self.0[at], updated);
                return Ok(());
            }
        }
        change.mark();
        Ok(())
    }

    fn position(&self, id: Uuid) -> Result<usize, Refused> {
        let found = self.0.iter().position(|notifier| notifier.spec.id == id);
        found.ok_or_else(|| Conflict::NotifierRemoved.into())
    }

    fn add(&mut self, spec: NotifierSpec, members: &Members) -> Result<(), Refused> {
        spec.check()?;

        if self
            .0
            .iter()
            .any(|known| known.spec.name == spec.name || known.spec.id == spec.id)
        {
            return Err(Conflict::NotifierExists { name: spec.name }.into());
        }
        if self.0.len() >= MAX_NOTIFIERS {
            return Err(OverLimit::Notifiers {
                name: spec.name,
                most: MAX_NOTIFIERS,
            }
            .into());
        }
        if matches!(&spec.target, NotifierTarget::Command { member } if !members.by_id().contains_key(member))
        {
            return Err(Conflict::NotifierOfUnknownMember { name: spec.name }.into());
        }
        let at = self.0.partition_point(|known| known.spec.name < spec.name);
        self.0.insert(at, Notifier::new(spec));
        Ok(())
    }

    /// Validates a snapshot's notifiers.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), BadSnapshot> {
        let most = if level >= FeatureLevel::NOTIFIERS {
            MAX_NOTIFIERS
        } else {
            0
        };
        if self.0.len() > most || self.0.iter().any(|notifier| notifier.spec.check().is_err()) {
            return Err(BadSnapshot::senseless(format!(
                "notifiers that feature level {level} does not allow"
            )));
        }
        Ok(())
    }
}

fn with_report(mut notifier: Notifier, report: NotifierReport) -> Notifier {
    match report {
        NotifierReport::Delivered { raised, resolved } => {
            notifier.open.retain(|old| {
                !resolved.contains(&old.key) && raised.iter().all(|new| new.key != old.key)
            });
            notifier.open.extend(raised);
            notifier.failure = None;
        }
        NotifierReport::Outage(outage) if notifier.outages.contains(&outage) => {}
        NotifierReport::Outage(outage) => {
            notifier.outages.push(outage);
            notifier.open.retain(|alert| alert.key != Alert::NO_QUORUM);
            notifier.open.push(Alert::no_quorum());
        }
        NotifierReport::Attempted { failure, test } => {
            notifier.failure = failure;
            notifier.tests_done = notifier.tests_done.max(test);
        }
    }
    notifier
        .open
        .drain(..notifier.open.len().saturating_sub(MAX_OPEN));
    notifier
        .outages
        .drain(..notifier.outages.len().saturating_sub(MAX_OUTAGES));
    notifier
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Bench;
    use crate::{Command, Metadata};

    const ID: Uuid = Uuid::from_u128(1);

    fn spec() -> NotifierSpec {
        let url = WebhookUrl::new("https://example.org/SECRET".into());
        let target = NotifierTarget::Webhook {
            url,
            format: WebhookFormat::Slack,
        };
        NotifierSpec {
            id: ID,
            name: "ops".into(),
            target,
            delay_ms: 3_000,
            heartbeat_ms: None,
        }
    }

    #[test]
    fn a_notifier_needs_level_5_and_its_secret_is_stored_but_not_sent() {
        let add = Command::Notifiers(NotifierCommand::Change(NotifierRequest::Add(spec())));
        let mut bench = Bench::ready();
        assert!(bench.machine.admit(&add).is_err());
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::NOTIFIERS,
        });
        bench.ok(add);
        let restored = Metadata::decode(&bench.machine.encode()).unwrap();
        assert_eq!(restored.view(false).notifier(ID).unwrap().spec, spec());
        let sent = proto_grpc::pb::ClusterView::from(restored.view(false))
            .security
            .unwrap()
            .notifiers
            .concat();
        let sent = String::from_utf8(sent).unwrap();
        assert!(
            sent.contains("example.org") && !sent.contains("SECRET"),
            "{sent}"
        );
    }

    #[test]
    fn a_late_report_does_not_reopen_an_outage() {
        let outage = NotifierReport::Outage(Uuid::from_u128(7));
        let notified = with_report(Notifier::new(spec()), outage.clone());
        assert_eq!(notified.open, [Alert::no_quorum()]);
        let recovery = NotifierReport::Delivered {
            raised: Vec::new(),
            resolved: vec![Alert::NO_QUORUM.into()],
        };
        assert!(
            with_report(with_report(notified, recovery), outage)
                .open
                .is_empty()
        );
    }
}

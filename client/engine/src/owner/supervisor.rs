//! One open session: when hosts may use it, when it closes, and how it has ended.

use proto_base::limits::LEASE_MS;

use super::Want;
use crate::mirror::StopReason;

/// Deadline for a clean close. After it, the next session has to reconcile the volume.
pub const CLOSE_TIMEOUT_MS: u64 = 20_000;
/// The same during a hand-over. The successor waits for the release, and needs no replay (R9).
const HAND_OVER_CLOSE_MS: u64 = 300;
/// Deadline for the volume to stop after a close has timed out.
const STOP_TIMEOUT_MS: u64 = 3_000;
/// Interval between checks of an expired lease.
const LEASE_CHECK_MS: u64 = 500;
/// An owner with a partner keeps its hosts for this long after its lease. A partner that reaches
/// the leader has taken over by then.
const TAKE_OVER_MS: u64 = 1_500;

/// The state of the session's surroundings.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub want: Want,
    /// When the lease expires; 0 until the first grant.
    pub lease_until: u64,
    /// The cluster has a second gateway, which could have taken the volume over.
    pub has_other_gateway: bool,
    /// The volume has a partner, to which its hosts already have a path.
    pub has_partner: bool,
    /// The leader has withheld the last renewal, because it hands the volume to another gateway.
    pub is_handed_over: bool,
}

impl Conditions {
    fn close_timeout_ms(self) -> u64 {
        if self.is_handed_over {
            HAND_OVER_CLOSE_MS
        } else {
            CLOSE_TIMEOUT_MS
        }
    }
}

#[derive(Clone, Debug)]
pub enum SupervisorInput {
    /// Due after every change of [`Conditions::want`] or [`Conditions::is_handed_over`], and at
    /// [`SessionSupervisor::wake_at`]. More are harmless.
    Observed(Conditions),
    /// The volume has finished its close.
    Closed { clean: bool },
    /// The volume has stopped, and answers no more requests.
    Stopped(StopReason),
    /// The volume's task has ended without a report.
    Panicked,
}

/// A change in what the volume's hosts may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostAction {
    /// Accept logins.
    Offer,
    /// Refuse new logins.
    Withdraw,
    /// Drop the hosts' connections, so that they fail over.
    Disconnect,
    /// Let the requests that have started finish, and then close the volume.
    Close,
}

#[derive(Clone, Debug)]
pub enum SupervisorOutput {
    Hosts(HostAction),
    /// The close has timed out. Stop the volume without answering its requests.
    Abort,
    /// The last output.
    Ended(SessionEnd),
}

/// How a session ended.
#[derive(Clone, Debug)]
pub enum SessionEnd {
    Closed {
        clean: bool,
    },
    /// The close timed out, and the volume was stopped.
    CloseTimedOut,
    /// The close timed out, and the volume did not stop either.
    Unresponsive,
    Stopped(StopReason),
    Panicked,
}

impl SessionEnd {
    /// Whether the owner records the end in raft. That promises that nothing more is sent under the
    /// session (R3), so an unresponsive volume keeps its session. A superseded session is no longer
    /// the owner's to release.
    pub fn needs_release(&self) -> bool {
        !matches!(
            self,
            Self::Unresponsive | Self::Stopped(StopReason::Superseded | StopReason::Fenced { .. })
        )
    }

    /// Whether the session left no dirty region.
    pub fn is_clean(&self) -> bool {
        matches!(self, Self::Closed { clean: true })
    }
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// `check_at` is set while the volume is exported.
    Serving {
        check_at: Option<u64>,
    },
    /// `check_at` is set while hosts may be waiting here instead of failing over.
    Closing {
        deadline: u64,
        check_at: Option<u64>,
    },
    Aborting {
        deadline: u64,
    },
    Ended,
}

/// See the [module's description](super).
#[derive(Debug)]
pub struct SessionSupervisor {
    opened_at: u64,
    phase: Phase,
    is_offered: bool,
}

impl SessionSupervisor {
    /// Supervises a session that opened at `now`.
    pub fn new(now: u64) -> Self {
        Self {
            opened_at: now,
            phase: Phase::Serving { check_at: None },
            is_offered: false,
        }
    }

    /// Whether hosts may log in.
    pub fn is_offered(&self) -> bool {
        self.is_offered
    }

    /// When the next [`SupervisorInput::Observed`] is due, even if nothing changes.
    pub fn wake_at(&self) -> Option<u64> {
        match self.phase {
            Phase::Serving { check_at } => check_at,
            Phase::Closing { deadline, check_at } => {
                Some(check_at.map_or(deadline, |at| at.min(deadline)))
            }
            Phase::Aborting { deadline } => Some(deadline),
            Phase::Ended => None,
        }
    }

    pub fn step(&mut self, now: u64, input: SupervisorInput, out: &mut Vec<SupervisorOutput>) {
        match (self.phase, input) {
            (Phase::Ended, _) => {}
            (Phase::Serving { check_at }, SupervisorInput::Observed(conditions)) => {
                self.serve(now, check_at.is_some(), conditions, out);
            }
            (Phase::Closing { deadline, .. }, SupervisorInput::Observed(_)) if now >= deadline => {
                self.phase = Phase::Aborting {
                    deadline: now + STOP_TIMEOUT_MS,
                };
                out.push(SupervisorOutput::Abort);
            }
            (
                Phase::Closing {
                    deadline,
                    mut check_at,
                },
                SupervisorInput::Observed(conditions),
            ) => {
                // A gateway that only receives learns of the take-over, but can finish no request.
                check_at = check_at.map(|at| at.max(self.cut_off_at(conditions)));
                if check_at.take_if(|at| now >= *at).is_some() {
                    out.push(SupervisorOutput::Hosts(HostAction::Disconnect));
                }
                self.phase = Phase::Closing {
                    deadline: deadline.min(now + conditions.close_timeout_ms()),
                    check_at,
                };
            }
            (Phase::Aborting { deadline }, SupervisorInput::Observed(_)) if now >= deadline => {
                self.end(SessionEnd::Unresponsive, out);
            }
            (_, SupervisorInput::Observed(_)) => {}
            (_, SupervisorInput::Closed { clean }) => self.end(SessionEnd::Closed { clean }, out),
            (Phase::Aborting { .. }, SupervisorInput::Stopped(_)) => {
                self.end(SessionEnd::CloseTimedOut, out)
            }
            (_, SupervisorInput::Stopped(reason)) => self.end(SessionEnd::Stopped(reason), out),
            (_, SupervisorInput::Panicked) => self.end(SessionEnd::Panicked, out),
        }
    }

    /// When a gateway without a lease drops its hosts. If it kept answering pings and path checks,
    /// multipath initiators would never fail over to the gateway that may have taken over.
    fn cut_off_at(&self, conditions: Conditions) -> u64 {
        let grace_ms = if conditions.has_partner {
            TAKE_OVER_MS
        } else {
            LEASE_MS
        };
        (conditions.lease_until + grace_ms).max(self.opened_at + LEASE_MS)
    }

    fn serve(
        &mut self,
        now: u64,
        was_exported: bool,
        conditions: Conditions,
        out: &mut Vec<SupervisorOutput>,
    ) {
        if conditions.want == Want::Export {
            let cut_off_at = self.cut_off_at(conditions);
            let is_path = now < cut_off_at || !conditions.has_other_gateway;
            let was_offered = self.is_offered;
            if is_path {
                self.offer(out);
            } else {
                self.withdraw(out);
            }
            if was_offered && !is_path {
                out.push(SupervisorOutput::Hosts(HostAction::Disconnect));
            }
            self.phase = Phase::Serving {
                check_at: Some(cut_off_at.max(now + LEASE_CHECK_MS)),
            };
        // Unexporting must end the hosts' sessions, even if a verify or scrub still needs the
        // volume.
        } else if was_exported || conditions.want == Want::Nothing {
            self.withdraw(out);
            self.phase = Phase::Closing {
                deadline: now + conditions.close_timeout_ms(),
                check_at: (was_exported && conditions.has_other_gateway)
                    .then_some(now + LEASE_CHECK_MS),
            };
            out.push(SupervisorOutput::Hosts(HostAction::Close));
        }
    }

    fn offer(&mut self, out: &mut Vec<SupervisorOutput>) {
        if !self.is_offered {
            self.is_offered = true;
            out.push(SupervisorOutput::Hosts(HostAction::Offer));
        }
    }

    fn withdraw(&mut self, out: &mut Vec<SupervisorOutput>) {
        if self.is_offered {
            self.is_offered = false;
            out.push(SupervisorOutput::Hosts(HostAction::Withdraw));
        }
    }

    fn end(&mut self, end: SessionEnd, out: &mut Vec<SupervisorOutput>) {
        self.withdraw(out);
        self.phase = Phase::Ended;
        out.push(SupervisorOutput::Ended(end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(supervisor: &mut SessionSupervisor, now: u64, input: SupervisorInput) -> String {
        let mut out = Vec::new();
        supervisor.step(now, input, &mut out);
        format!("{out:?}")
    }

    fn observed(want: Want, lease_until: u64) -> SupervisorInput {
        SupervisorInput::Observed(Conditions {
            want,
            lease_until,
            has_other_gateway: true,
            has_partner: false,
            is_handed_over: false,
        })
    }

    #[test]
    fn isolated_gateway_drops_its_hosts_one_lease_period_after_its_lease() {
        let mut supervisor = SessionSupervisor::new(0);
        assert_eq!(
            step(&mut supervisor, 0, observed(Want::Export, 5_000)),
            "[Hosts(Offer)]"
        );
        let cut_off_at = 5_000 + LEASE_MS;
        assert_eq!(supervisor.wake_at(), Some(cut_off_at));
        assert_eq!(
            step(
                &mut supervisor,
                cut_off_at - 1,
                observed(Want::Export, 5_000)
            ),
            "[]"
        );
        let dropped = step(&mut supervisor, cut_off_at, observed(Want::Export, 5_000));
        assert_eq!(dropped, "[Hosts(Withdraw), Hosts(Disconnect)]");
        assert_eq!(
            step(&mut supervisor, 20_000, observed(Want::Export, 25_000)),
            "[Hosts(Offer)]"
        );
    }

    #[test]
    fn isolated_owner_leaves_its_hosts_to_the_partner_soon_after_its_lease() {
        let mut supervisor = SessionSupervisor::new(0);
        let paired = || {
            SupervisorInput::Observed(Conditions {
                want: Want::Export,
                lease_until: 20_000,
                has_other_gateway: true,
                has_partner: true,
                is_handed_over: false,
            })
        };
        assert_eq!(step(&mut supervisor, 21_000, paired()), "[Hosts(Offer)]");
        assert_eq!(supervisor.wake_at(), Some(21_500));
        assert_eq!(
            step(&mut supervisor, 21_500, paired()),
            "[Hosts(Withdraw), Hosts(Disconnect)]"
        );
    }

    #[test]
    fn isolated_gateway_drops_its_hosts_during_a_close_too() {
        let mut supervisor = SessionSupervisor::new(0);
        let unwanted = || observed(Want::Nothing, 5_000);
        step(&mut supervisor, 0, observed(Want::Export, 5_000));
        step(&mut supervisor, 5_000, unwanted());
        assert_eq!(step(&mut supervisor, 5_500, unwanted()), "[]");
        let cut_off_at = 5_000 + LEASE_MS;
        assert_eq!(supervisor.wake_at(), Some(cut_off_at));
        assert_eq!(
            step(&mut supervisor, cut_off_at, unwanted()),
            "[Hosts(Disconnect)]"
        );
        assert_eq!(supervisor.wake_at(), Some(5_000 + CLOSE_TIMEOUT_MS));
    }

    #[test]
    fn only_gateway_keeps_its_hosts_without_a_lease() {
        let mut supervisor = SessionSupervisor::new(0);
        let alone = Conditions {
            want: Want::Export,
            lease_until: 0,
            has_other_gateway: false,
            has_partner: false,
            is_handed_over: false,
        };
        assert_eq!(
            step(&mut supervisor, 60_000, SupervisorInput::Observed(alone)),
            "[Hosts(Offer)]"
        );
    }

    #[test]
    fn unexport_closes_a_session_that_a_verify_still_wants() {
        let mut supervisor = SessionSupervisor::new(0);
        assert_eq!(step(&mut supervisor, 0, observed(Want::Open, 0)), "[]");
        assert_eq!(
            step(&mut supervisor, 1, observed(Want::Export, 0)),
            "[Hosts(Offer)]"
        );
        assert_eq!(
            step(&mut supervisor, 2, observed(Want::Open, 0)),
            "[Hosts(Withdraw), Hosts(Close)]"
        );
        assert_eq!(
            step(&mut supervisor, 3, observed(Want::Export, 0)),
            "[]",
            "a closing session is not offered"
        );
        assert_eq!(
            step(&mut supervisor, 4, SupervisorInput::Closed { clean: true }),
            "[Ended(Closed { clean: true })]"
        );
    }

    #[test]
    fn late_close_is_aborted_and_released_only_if_the_volume_stops() {
        for (input, expected) in [
            (
                SupervisorInput::Stopped(StopReason::Superseded),
                "[Ended(CloseTimedOut)]",
            ),
            (observed(Want::Nothing, 0), "[Ended(Unresponsive)]"),
        ] {
            let mut supervisor = SessionSupervisor::new(0);
            assert_eq!(
                step(&mut supervisor, 0, observed(Want::Nothing, 0)),
                "[Hosts(Close)]"
            );
            assert_eq!(
                step(
                    &mut supervisor,
                    CLOSE_TIMEOUT_MS,
                    observed(Want::Nothing, 0)
                ),
                "[Abort]"
            );
            assert_eq!(
                step(&mut supervisor, CLOSE_TIMEOUT_MS + STOP_TIMEOUT_MS, input),
                expected
            );
        }
        assert!(
            SessionEnd::CloseTimedOut.needs_release() && !SessionEnd::Unresponsive.needs_release()
        );
    }

    #[test]
    fn a_hand_over_shortens_a_close_but_starts_none() {
        let handed_over = |want| {
            SupervisorInput::Observed(Conditions {
                want,
                lease_until: LEASE_MS,
                has_other_gateway: true,
                has_partner: true,
                is_handed_over: true,
            })
        };
        let mut supervisor = SessionSupervisor::new(0);
        assert_eq!(
            step(&mut supervisor, 0, handed_over(Want::Export)),
            "[Hosts(Offer)]"
        );
        step(&mut supervisor, 1_000, observed(Want::Nothing, LEASE_MS));
        assert_eq!(
            step(&mut supervisor, 2_000, handed_over(Want::Nothing)),
            "[]"
        );
        assert_eq!(
            step(&mut supervisor, 2_300, handed_over(Want::Nothing)),
            "[Abort]"
        );
    }

    #[test]
    fn superseded_session_is_withdrawn_and_ends_once() {
        let mut supervisor = SessionSupervisor::new(0);
        step(&mut supervisor, 0, observed(Want::Export, 0));
        let stopped = || SupervisorInput::Stopped(StopReason::Superseded);
        assert_eq!(
            step(&mut supervisor, 1, stopped()),
            "[Hosts(Withdraw), Ended(Stopped(Superseded))]"
        );
        assert_eq!(step(&mut supervisor, 2, stopped()), "[]");
    }
}

//! A host that takes the place of a member. It is enrolled before its join is applied, and
//! installed afterwards.

use super::*;

impl Members {
    /// Gives the enrolment of `former` to the applicant, in the entry `index`. Returns the member
    /// to install.
    pub(crate) fn enrol_successor(
        &mut self,
        former: NodeId,
        new: &NewMember,
        applicant: &Applicant,
        index: u64,
    ) -> Result<Member, Refused> {
        let member = self.successor(former, new)?;
        self.changeable()?;
        let old = self
            .state
            .enrolments
            .extract_if(.., |known| known.id == former)
            .next();
        let host = applicant.host.clone().or(old.and_then(|old| old.host));
        self.state.enrolments.push(Enrolment {
            id: former,
            key: applicant.key.clone(),
            host,
            adopted_at: Some(index),
        });
        Ok(member)
    }

    pub(crate) fn install_successor(&mut self, member: Member, change: &mut Change) {
        self.begin_change(change);
        // The host's new configuration lists all of its pools.
        self.forget_pool_changes(member.id);
        self.by_id.insert(member.id, member);
    }

    /// The member `former` at the addresses of the host that takes its place.
    fn successor(&self, former: NodeId, new: &NewMember) -> Result<Member, Refused> {
        let Some(old) = self.by_id.get(&former).filter(|old| old.role == Role::Node) else {
            return Err(MemberRefusal::PoolOfUnknownNode { node: former }.into());
        };
        let name = &old.name;
        if self.state.leaving.contains(&former) {
            return Err(MemberRefusal::PoolOfLeavingNode { node: name.clone() }.into());
        }
        if *name != new.name {
            return Err(MemberRefusal::PoolOfOtherName { node: name.clone() }.into());
        }
        let member = Member {
            control_addr: new.control_addr.clone(),
            data_addr: new.data_addr.clone(),
            ..old.clone()
        };
        let mut others = self.by_id.values().filter(|other| other.id != former);
        others.try_for_each(|other| check_distinct(&member, other))?;
        Ok(member)
    }
}

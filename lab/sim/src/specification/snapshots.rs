//! Snapshots (§7), and logs that have lost entries.
//!
//! The specification keeps whole logs. A log that is reset to a snapshot holds exactly the
//! committed entries that it covers.

use super::*;

impl Specification {
    /// Figure 13, rule 7: discards the whole log, and replaces it by the entries that the snapshot
    /// covers.
    pub(super) fn reset_log(
        &mut self,
        id: NodeId,
        write: WriteNumber,
        (term, vote): (Term, Option<NodeId>),
        last: Name,
    ) -> Judgement {
        let covered = self.committed_up_to(last)?;
        let member = self.member(id);
        let (role, commit) = (member.role, member.commit);
        require(role == Role::Follower, "a leader keeps its log (figure 3)", || {
            format!("member {id}, {role:?}, resets its log to {last}")
        })?;
        require(commit < last.index, "committed entries stay (§5.4)", || {
            format!("member {id} has committed {commit} and resets its log to {last}")
        })?;
        let held = member.now.log.holds(last);
        require(!held, "a log that holds the snapshot's end is kept (figure 13, rule 6)", || {
            format!("member {id} holds {last} and resets its log to it")
        })?;
        member.now.log = covered.clone();
        let reset = Some(covered);
        self.request_write(id, Pending { number: write, term, vote, splice: None, reset })
    }

    /// Restarts a member with fewer entries than were durable. Its term and vote must survive,
    /// because no other member knows them.
    pub(super) fn restart_with_loss(
        &mut self,
        id: NodeId,
        hard_state: (Term, Option<NodeId>),
        log: &Splice,
        commit: Index,
    ) -> Judgement {
        let mut kept = self.committed_up_to(log.prev)?;
        kept.splice(log);
        self.restart_from_disk(id, hard_state, commit, |disk| {
            // A log that finds no vote of its term records one for the member itself, so that the
            // member gives none (`docs/internals/log-format.md`).
            let abstains = (disk.term, disk.vote.or(Some(id))) == hard_state;
            let is_one = (disk.term, disk.vote) == hard_state || abstains;
            if is_one {
                disk.vote = hard_state.1;
                disk.log = kept.clone();
            }
            is_one
        })?;
        // The entries that the member may have helped to commit, as far as they are committed by
        // now.
        self.member(id).owes = Some(self.committed.last().index);
        for reign in self.reigns() {
            reign.withheld.remove(&id);
        }
        Ok(())
    }

    /// Checks that the member's log is complete again. Its acknowledgements since the restart then
    /// count.
    pub(super) fn finish_recovery(&mut self, id: NodeId) -> Judgement {
        let member = &self.members[&id];
        let owes = member.owes.unwrap_or_default();
        let holds = member.owes.is_some() && member.holds_durably(&self.committed, owes);
        require(holds, "who has recovered holds what was committed before (§5.4.3)", || {
            format!("member {id} owes {owes:?} and has {:?}", member.durable.log.last())
        })?;
        self.member(id).owes = None;
        for reign in self.reigns() {
            let Some((index, round)) = reign.withheld.remove(&id) else { continue };
            let acknowledged = reign.acknowledged.entry(id).or_default();
            *acknowledged = index.max(*acknowledged);
            let confirmed = reign.confirmed.entry(id).or_default();
            *confirmed = round.max(*confirmed);
        }
        Ok(())
    }

    /// Checks that no member votes or campaigns while it may have lost acknowledged entries.
    pub(super) fn require_not_recovering(&self, id: NodeId) -> Judgement {
        let owes = self.members[&id].owes;
        require(owes.is_none(), "who is recovering gives no vote (§5.4.1)", || {
            format!("member {id} votes or stands, and may have lost entries up to {owes:?}")
        })
    }

    pub(super) fn committed_up_to(&self, last: Name) -> Result<Names, Violation> {
        let is_committed = self.committed.holds(last);
        require(is_committed, "what is cut off or covered is committed (§7)", || {
            format!("{last} is not; committed is {}", self.committed.last())
        })?;
        let mut names = self.committed.clone();
        names.truncate(last.index);
        Ok(names)
    }

    fn reigns(&mut self) -> impl Iterator<Item = &mut Reign> {
        let leaderships = self.terms.values_mut().filter_map(|history| history.leadership.as_mut());
        leaderships.filter_map(|leadership| leadership.reign.as_mut())
    }
}

//! The first start of a server whose flags list the initial members (`new`).
//!
//! Such a server makes no visits. Its member runs at once, and asks the other initial members and
//! its dialers itself (`jangada::raw::Witnesses`). The server adds the witnesses that only it has:
//! its backups, and what a dialer has said before a restart. They keep the member from *beginning*
//! a cluster, but not from following one, so an initial member that comes late still joins.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use jangada::NodeId;
use jangada::raw::{Consent, FirstStartWait, Handle, StateMachine, Status};
use jangada_net::handshake::Claim;

use super::bootstrap::check_backups;
use super::{EventKind, InitOrder, Joiner, Obstacle, VisitTransport};
use crate::backup::BackupAnswer;
use crate::directory::{DataDirectory, FileSystem, Testimony};
use crate::runtime::Runtime;

/// How often the server looks at its witnesses while its member has no entries.
const WITNESS_INTERVAL: Duration = Duration::from_millis(50);

/// How often it looks for claims afterwards.
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// The names of the initial members.
type Names = BTreeMap<NodeId, String>;

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Lets the member begin a cluster while no witness of this server objects, and says what it
    /// waits for. Returns once the member has entries, which is at once after a restart.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub async fn consent_to_first_start<M: StateMachine, F: FileSystem>(
        &self,
        (handle, names): (&Handle<M>, &Names),
        directory: &DataDirectory<F>,
        backups: impl Fn() -> BackupAnswer,
    ) -> io::Result<()> {
        let mut given = None;
        while let status @ Status { first_start: Some(wait), .. } = handle.status() {
            let order = self.handler.order();
            let verdict = match dialled(wait, directory)? {
                Some(obstacle) => Err(obstacle),
                None => check_backups(self.handler.name(), backups(), order.as_ref()),
            };

            let consent = verdict.is_ok().then(|| consent_of(order.as_ref(), names));
            if consent != given {
                handle.set_consent(consent.clone());
                given = consent;
            }
            self.handler.confirm_order(order.as_ref().filter(|_| verdict.is_ok()));

            let waived = given.clone().unwrap_or_default();
            let obstacle = verdict.err().unwrap_or_else(|| obstacle_of(&status, &waived, names));
            self.handler.set_obstacle(&obstacle);
            self.handler.journal().set_own_wait(Some(obstacle.to_string()));
            self.clock.pause(WITNESS_INTERVAL).await;
        }

        self.handler.journal().set_own_wait(None);
        self.handler.keep_data();
        Ok(())
    }

    /// Raises an event while another cluster claims the address of a member that serves alone.
    pub async fn report_claims<M: StateMachine>(&self, handle: &Handle<M>) -> Infallible {
        loop {
            if let Some(claim) = handle.with_status(|status| status.claim) {
                let text = format!(
                    "split brain detected: {}; if this server has lost its disk, stop it now, move \
                     its data directory elsewhere, and let it join that cluster as a new member",
                    describe(claim)
                );
                self.handler.journal().observe(EventKind::SplitBrain, "", text);
            }
            self.clock.pause(CLAIM_INTERVAL).await;
        }
    }
}

/// What a claim says, as a clause.
pub(super) fn describe(Claim { by, cluster, has_met, .. }: Claim) -> String {
    let what = if has_met { "has met a member with other data" } else { "expects a member" };
    format!("member {by} of the cluster {cluster:x} {what} at this server's peer URL")
}

/// The obstacle if a cluster dials this server, or has done so before a restart.
fn dialled<F: FileSystem>(
    wait: FirstStartWait,
    directory: &DataDirectory<F>,
) -> io::Result<Option<Obstacle>> {
    let file = directory.path_of(Testimony::Dialled).display().to_string();
    if let Some(claim) = directory.recall(Testimony::Dialled)? {
        return Ok(Some(Obstacle::WasMember { claim, file }));
    }

    let FirstStartWait::Claimed(claim) = wait else { return Ok(None) };
    if !claim.has_met {
        return Ok(Some(Obstacle::Expected(describe(claim))));
    }
    let claim = describe(claim);
    directory.keep(Testimony::Dialled, &claim)?;
    Ok(Some(Obstacle::WasMember { claim, file }))
}

fn consent_of(order: Option<&InitOrder>, names: &Names) -> Consent {
    let is_waived = |name: &String| order.is_some_and(|order| order.without.contains(name));
    Consent {
        without: names.iter().filter(|(_, name)| is_waived(name)).map(|(id, _)| *id).collect(),
    }
}

/// What a member waits for whose server has given its `consent`.
fn obstacle_of(status: &Status, consent: &Consent, names: &Names) -> Obstacle {
    let is_absent = |voter: &&NodeId| {
        **voter != status.id
            && !status.connected.contains_key(voter)
            && !consent.without.contains(voter)
    };
    let name_of = |voter: &NodeId| names.get(voter).cloned().unwrap_or_else(|| voter.to_string());
    let mut absent: Vec<String> =
        status.configuration.voters.iter().filter(is_absent).map(name_of).collect();
    absent.sort_unstable();

    if !absent.is_empty() {
        return Obstacle::Absent(absent);
    }
    if status.configuration.voters == [status.id] {
        Obstacle::Listening
    } else {
        Obstacle::Election
    }
}

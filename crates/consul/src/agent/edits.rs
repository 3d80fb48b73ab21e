//! Changes the registry for the programs on the host, and decides who may do so.
//!
//! The registry consists of *units*: an instance of a service with its checks, or one check of the
//! node. A unit's [`Scope`] is that service or that node.
//!
//! With authentication, an edit needs the right to write every scope that it touches: that of its
//! own unit, and those of the units whose instance or check it replaces by using the same ID. A
//! member confirms that right for each edit. Only a heartbeat may rely on an earlier confirmation.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::StatusCode;
use jangada_ops::Runtime;

use super::link::NodeStatus;
use super::registry::{Edit, Planned};
use super::{Agent, State};
use crate::error::{Error, Result};
use crate::state::agents::{Scope, UnitId};

/// How many answers of a member an edit may use. It asks again only if the registry has changed
/// meanwhile, so that it touches a further scope.
const QUESTIONS_MAX: usize = 3;

impl<R: Runtime> Agent<R> {
    /// Changes the registry. While a member serves the agent, this also waits a limited time for
    /// the catalog to have the change.
    ///
    /// `sent_token` is the one in the request. The default token is not saved with a unit, because
    /// the operator may replace it.
    pub(super) async fn edit(
        self: &Arc<Self>,
        edit: &Edit,
        sent_token: Option<&str>,
    ) -> Result<()> {
        let changed = self.apply_if_permitted(edit, sent_token).await?;

        // A registration must survive a crash once it is acknowledged. The next heartbeat
        // replaces a lost one, so a heartbeat does not wait for the disk.
        if !matches!(edit, Edit::Heartbeat(_)) {
            self.until_saved().await?;
        }

        let Some(id) = changed else { return Ok(()) };
        // The last renewal of the node's lease has not succeeded, so no member serves the agent.
        // The unit is sent after the next one that does.
        if self.state().catalog.is_none() {
            return Ok(());
        }

        // Updates of the catalog are sent one by one. Only one edit at a time queues for that, so
        // that the statuses of checks need not wait behind many. The edit has succeeded even if
        // this fails, because the agent keeps sending what differs.
        let publish = async {
            let _turn = self.publishing_edit.lock().await;
            self.publish(&id).await
        };
        self.runtime.within(self.interval(), publish).await;
        Ok(())
    }

    /// Applies `edit` if the program's token may write all scopes that the edit touches. Returns
    /// the unit that has changed, if any.
    ///
    /// The registry is not locked while a member is asked. Meanwhile, another service may take the
    /// ID that the edit is about to replace. So each round plans the edit anew, and applies it
    /// under the same lock under which it has compared the scopes.
    async fn apply_if_permitted(
        self: &Arc<Self>,
        edit: &Edit,
        sent_token: Option<&str>,
    ) -> Result<Option<UnitId>> {
        let token = self.token_or_default(sent_token);
        let mut confirmed = BTreeSet::new();
        for _ in 0..=QUESTIONS_MAX {
            let scopes = {
                let state = &mut *self.state();
                require_own_node(state, edit)?;
                let planned = state.registry.plan(edit, sent_token)?;
                let scopes = state.registry.scopes_touched_by(&planned);
                let is_permitted = scopes.is_subset(&confirmed)
                    || self.may_edit_locally(state, edit, token.as_deref(), &scopes);
                if is_permitted {
                    return Ok(self.apply(state, edit, planned));
                }
                scopes
            };

            self.require_write(token.as_deref(), scopes.iter().cloned().collect()).await?;
            confirmed = scopes;
        }
        Err(Error::failed("Other requests keep changing the same IDs; try again"))
    }

    /// Returns whether the agent may apply `edit`, which touches `scopes`, without asking a member.
    fn may_edit_locally(
        &self,
        state: &mut State,
        edit: &Edit,
        token: Option<&str>,
        scopes: &BTreeSet<Scope>,
    ) -> bool {
        // The members would let anyone do it.
        if !state.has_authentication() {
            return true;
        }

        // Any other change can send a service's clients elsewhere, or take the service from them. A
        // token must lose that power at the moment at which it is revoked.
        if !matches!(edit, Edit::Heartbeat(_)) {
            return false;
        }

        // A heartbeat may rely on remembered rights. Without a quorum nobody can be asked, and the
        // check of a healthy service would fail.
        scopes.iter().all(|scope| {
            self.remembered_rights(state, token, scope).is_some_and(|rights| rights.may_write)
        })
    }

    /// Puts the planned entry into the registry. Returns its ID if that changes anything.
    fn apply(
        self: &Arc<Self>,
        state: &mut State,
        edit: &Edit,
        (id, entry): Planned,
    ) -> Option<UnitId> {
        if let Edit::Heartbeat(heartbeat) = edit
            && let Some(running) = state.running.get_mut(&heartbeat.id)
        {
            running.hear(self.runtime.now());
        }

        // A new unit begins with new timers, and so does a removed instance that registers again.
        let was_absent = state.registry.entries().get(&id).is_none_or(|old| old.is_removed);
        if was_absent && !entry.is_removed {
            state.running.retain(|check, _| !entry.unit.checks.contains_key(check));
        }

        let has_changed = state.registry.put(id.clone(), entry);
        if !has_changed {
            return None;
        }
        self.changed(state);
        self.tick(state);
        Some(id)
    }
}

/// Fails while another agent holds this node's name in the catalog, because the change would never
/// get there.
fn require_own_node(state: &State, edit: &Edit) -> Result<()> {
    match (&state.status, edit) {
        (NodeStatus::Refused(error), Edit::Change(_)) if error.status() == StatusCode::CONFLICT => {
            Err(error.clone())
        }
        _ => Ok(()),
    }
}

//! Logs membership changes, with etcd's texts.

use jangada::NodeId;

use crate::MemberId;
use crate::application::Application;
use crate::cluster::Cluster;
use crate::journal::{EventKind, Journal};
use crate::member::LocalMember;
use crate::membership::Member;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change<'a> {
    Added(&'a Member),
    Removed(&'a Member),
    Promoted(&'a Member),
    Moved(&'a Member),
}

/// Logs each applied membership change, until the member stops.
pub(super) async fn follow(api: LocalMember<impl Application>) {
    let mut watch = api.handle().watch_membership();
    let voters = || api.handle().membership().configuration().voters.clone();
    let (mut before, mut voted) = (api.members(), voters());
    while watch.changed().await.is_some() {
        let has_served = !api.status().is_starting;
        update_names(&mut before, &api);
        let (now, votes) = (api.members(), voters());
        let is_promoted = |id| votes.contains(&NodeId(id)) && !voted.contains(&NodeId(id));
        for change in changes(&before, &now, is_promoted) {
            log(change);
            // A member that catches up replays old changes, which would get today's time.
            let journal = api.metrics().journal.get().filter(|_| has_served);
            journal.inspect(|journal| note(journal, change));
        }
        (before, voted) = (now, votes);
    }
}

/// Copies newly published names into `members`. A member publishes its name after it was added, and
/// the name is deleted soon after its removal, so the line about the removal needs this copy.
fn update_names(members: &mut [Member], api: &LocalMember<impl Application>) {
    for published in api.application().published() {
        if let Some(member) = members.iter_mut().find(|member| member.id == published.id) {
            member.name = published.name;
        }
    }
}

/// The differences between two member lists. Promotions come from `is_promoted`, because the list
/// shows a member as a voter while it still catches up.
fn changes<'a>(
    before: &'a [Member],
    now: &'a [Member],
    is_promoted: impl Fn(u64) -> bool,
) -> Vec<Change<'a>> {
    let of = |members: &'a [Member], id| members.iter().find(|member| member.id == id);
    let removed = before.iter().filter(|member| of(now, member.id).is_none()).map(Change::Removed);
    let present = now.iter().flat_map(|member| match of(before, member.id) {
        None => vec![Change::Added(member)],
        Some(old) => {
            let moved = old.peer_urls != member.peer_urls;
            let promoted = is_promoted(member.id).then_some(Change::Promoted(member));
            promoted.into_iter().chain(moved.then_some(Change::Moved(member))).collect()
        }
    });
    removed.chain(present).collect()
}

impl<'a> Change<'a> {
    fn member(self) -> &'a Member {
        let (Change::Added(member)
        | Change::Removed(member)
        | Change::Promoted(member)
        | Change::Moved(member)) = self;
        member
    }
}

fn note(journal: &Journal, change: Change<'_>) {
    let Member { id, name, peer_urls, .. } = change.member();
    let (id, urls) = (MemberId(*id), peer_urls.join(","));
    let what = match change {
        Change::Added(_) => format!("was added at {urls}"),
        Change::Removed(_) => "was removed".to_owned(),
        Change::Promoted(_) => "votes".to_owned(),
        Change::Moved(_) => format!("has moved to {urls}"),
    };
    let text = match name.as_str() {
        "" => format!("the member {id} {what}"),
        name => format!("the member {name} ({id}) {what}"),
    };
    journal.note(EventKind::Membership, text, Some(format!("member {id} {what}")));
}

fn log(change: Change<'_>) {
    let member = change.member();
    let (id, peer_urls) = (MemberId(member.id), member.peer_urls.join(","));
    let Member { name, is_learner, .. } = member;
    match change {
        Change::Added(_) => {
            tracing::info!(name, member_id = %id, peer_urls, is_learner, "added member");
        }
        Change::Removed(_) => {
            tracing::info!(name, member_id = %id, peer_urls, is_learner, "removed member");
        }
        Change::Promoted(_) => tracing::info!(name, member_id = %id, peer_urls, "promote member"),
        Change::Moved(_) => tracing::info!(name, member_id = %id, peer_urls, "updated member"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_lists_each_changed_member() {
        let member = |id: u64, url: &str, is_learner| Member {
            id,
            peer_urls: vec![url.to_owned()],
            is_learner,
            ..Member::default()
        };
        let before = [member(1, "a", false), member(2, "b", false), member(3, "c", true)];
        let now = [member(1, "x", false), member(3, "c", false), member(4, "d", true)];
        let expected = [
            Change::Removed(&before[1]),
            Change::Moved(&now[0]),
            Change::Promoted(&now[1]),
            Change::Added(&now[2]),
        ];
        assert_eq!(changes(&before, &now, |id| id == 3), expected);
        assert_eq!(changes(&now, &now, |_| false), []);
    }
}

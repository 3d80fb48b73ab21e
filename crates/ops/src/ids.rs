//! Member and cluster IDs, computed as in etcd, because tools may have stored them.

use std::fmt;

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use crate::url::Url;

/// A member ID, printed in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MemberId(pub u64);

/// A cluster ID, printed in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClusterId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl MemberId {
    /// The ID of an initial member: SHA-1 over its sorted peer URLs and the cluster token.
    #[must_use]
    pub fn of_first_member(peer_urls: &[Url], token: &str) -> MemberId {
        let mut hash = hash_of(peer_urls);
        hash.update(token.as_bytes());
        MemberId(first_eight_bytes(hash))
    }

    /// The ID of an added member: SHA-1 over its sorted peer URLs, and the adding member's ID and
    /// applied index. A member that is removed and added again therefore gets a new ID.
    #[must_use]
    pub fn of_later_member(peer_urls: &[Url], adder: u64, applied: u64) -> MemberId {
        let mut hash = hash_of(peer_urls);
        hash.update(&adder.to_be_bytes());
        hash.update(&applied.to_be_bytes());
        MemberId(first_eight_bytes(hash))
    }
}

fn hash_of(peer_urls: &[Url]) -> Context {
    let mut texts: Vec<&str> = peer_urls.iter().map(Url::as_str).collect();
    texts.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for text in texts {
        hash.update(text.as_bytes());
    }
    hash
}

impl ClusterId {
    /// The ID of a new cluster: SHA-1 over the sorted IDs of its initial members.
    #[must_use]
    pub fn of_first_members(members: impl IntoIterator<Item = MemberId>) -> ClusterId {
        let mut ids: Vec<MemberId> = members.into_iter().collect();
        ids.sort_unstable();
        let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        for id in ids {
            hash.update(&id.0.to_be_bytes());
        }
        ClusterId(first_eight_bytes(hash))
    }

    /// The cluster's ID after a restore of data with the running hash `state`. The lower half
    /// always changes. The upper half stays, so that [`ClusterId::comes_from`] still recognises the
    /// ID.
    pub fn restored(self, state: u64) -> ClusterId {
        ClusterId(self.0 ^ u64::from(((state >> 32 ^ state) as u32).max(1)))
    }

    /// Whether this ID is the one computed from the flags, or was derived from it by a restore.
    pub fn comes_from(self, flags: ClusterId) -> bool {
        self.0 >> 32 == flags.0 >> 32
    }
}

fn first_eight_bytes(hash: Context) -> u64 {
    let digest = hash.finish();
    let first: [u8; 8] = digest.as_ref()[..8].try_into().expect("a SHA-1 digest has 20 bytes");
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(urls: &[&str], token: &str) -> MemberId {
        let urls: Vec<Url> = urls.iter().map(|u| u.parse().expect("the text is a URL")).collect();
        MemberId::of_first_member(&urls, token)
    }

    #[test]
    fn a_default_member_has_the_ids_that_etcd_prints() {
        let member = id(&["http://localhost:2380"], "etcd-cluster");
        assert_eq!(member.to_string(), "8e9e05c52164694d");
        assert_eq!(ClusterId::of_first_members([member]).to_string(), "cdf818194e3a8c32");
    }

    #[test]
    fn three_members_have_the_ids_that_etcd_prints() {
        let members = [
            id(&["http://127.0.0.1:12380"], "etcd-cluster-1"),
            id(&["http://127.0.0.1:22380"], "etcd-cluster-1"),
            id(&["http://127.0.0.1:32380"], "etcd-cluster-1"),
        ];
        assert_eq!(members[0].to_string(), "8211f1d0f64f3269");
        assert_eq!(members[1].to_string(), "91bc3c398fb3c146");
        assert_eq!(members[2].to_string(), "fd422379fda50e48");
        assert_eq!(
            ClusterId::of_first_members(members),
            ClusterId::of_first_members([members[2], members[0], members[1]]),
        );
    }

    #[test]
    fn a_member_added_again_gets_a_new_id() {
        let urls = ["http://a:2380".parse().expect("the text is a URL")];
        let first = MemberId::of_later_member(&urls, 1, 7);
        assert_eq!(first, MemberId::of_later_member(&urls, 1, 7));
        assert_ne!(first, MemberId::of_later_member(&urls, 1, 8));
        assert_ne!(first, MemberId::of_later_member(&urls, 2, 7));
        assert_ne!(first, MemberId::of_first_member(&urls, ""));
    }

    #[test]
    fn member_id_ignores_the_order_of_urls() {
        let urls = ["http://a:2380", "http://b:2380"];
        assert_eq!(id(&[urls[0], urls[1]], "t"), id(&[urls[1], urls[0]], "t"));
    }
}

//! The keys of one namespace of Kubernetes, and the order in which they must come back.
//!
//! The API server's keys have these forms below its root, which is `/registry/` by default:
//!
//! ```text
//! namespaces/shop                       the namespace itself
//! pods/shop/web-1                       an object of a built-in resource
//! services/specs/shop/web               a service, or its endpoints
//! example.com/widgets/shop/blue         a custom resource, whose group always has a dot
//! example.com/regions/shop              one without a namespace, which is only called "shop"
//! ```
//!
//! The controllers run meanwhile. The garbage collector deletes an object whose owner is missing,
//! so owners are written first. But an owner's controller makes anew what it misses, such as a
//! secret with another password. So the objects that stand alone come before all owners, and each
//! owner is followed at once by its dependents.

use std::collections::BTreeSet;

use bytes::Bytes;
use jangada_etcd::proto::mvccpb::KeyValue;
use prost::Message;
use serde::Deserialize;

use super::spool::{Rank, Spool, SpoolError};
use crate::failure::Failure;

/// The longest chain of owners that is followed. Owners may name each other in a circle.
const OWNERS_DEPTH_MAX: u8 = 16;

#[derive(Clone)]
pub(super) struct Namespace {
    root: Bytes,
    name: String,
}

/// Kubernetes' `runtime.Unknown`, which follows the bytes `k8s\0`.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message, Deserialize)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

/// The fields of `ObjectMeta` that matter here.
#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(bytes = "bytes", optional, tag = "9")]
    #[serde(deserialize_with = "presence")]
    deletion_timestamp: Option<Bytes>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<Owner>,
}

#[derive(Message, Deserialize)]
struct Owner {
    #[prost(string, tag = "4")]
    uid: String,
}

fn presence<'de, D: serde::Deserializer<'de>>(json: D) -> Result<Option<Bytes>, D::Error> {
    Ok(Option::<String>::deserialize(json)?.map(Bytes::from))
}

impl Metadata {
    /// Reads a stored object. `None` if it is encrypted, or has another encoding.
    fn of(row: &KeyValue) -> Option<Metadata> {
        match row.value.strip_prefix(b"k8s\0") {
            Some(envelope) => Envelope::decode(envelope).ok()?.object?.metadata,
            None => serde_json::from_slice::<Object>(&row.value).ok()?.metadata,
        }
    }
}

impl Namespace {
    /// `root` is the API server's `--etcd-prefix`.
    pub(super) fn new(root: Option<&[u8]>, name: &str) -> Result<Namespace, Failure> {
        if name.is_empty() || name.contains('/') {
            return Err(Failure::Usage(format!("'{name}' is no name of a namespace")));
        }
        let root = root.unwrap_or(b"/registry");
        let root = [root.strip_suffix(b"/").unwrap_or(root), b"/"].concat().into();
        Ok(Namespace { root, name: name.to_owned() })
    }

    pub(super) fn root(&self) -> &Bytes {
        &self.root
    }

    /// The key of the namespace's own object.
    pub(super) fn key(&self) -> Bytes {
        [&self.root, &b"namespaces/"[..], self.name.as_bytes()].concat().into()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let is_inside = |resource| key.starts_with(&self.objects_of(resource));
        self.resource_of(key).is_some_and(is_inside) || key == self.key()
    }

    /// The beginning of `key` that names its resource, if the key is of an object in any namespace.
    fn resource_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let parts: Vec<_> = key.strip_prefix(&self.root[..])?.split(|byte| *byte == b'/').collect();
        let has_group = parts[0].contains(&b'.') || parts[0] == b"services";
        let [resource @ .., namespace, name] = &parts[..] else { return None };
        let is_namespaced = resource.len() == 1 + usize::from(has_group);
        is_namespaced.then(|| &key[..key.len() - name.len() - namespace.len() - 1])
    }

    /// What the keys of this namespace's objects of a resource begin with.
    fn objects_of(&self, resource: &[u8]) -> Vec<u8> {
        [resource, self.name.as_bytes(), b"/"].concat()
    }

    /// If `key` lies in another namespace, the next key that may lie in this one.
    pub(super) fn skip_from(&self, key: &[u8]) -> Option<Vec<u8>> {
        let resource = self.resource_of(key).filter(|_| !self.contains(key))?;
        let own = self.objects_of(resource);
        if key < &own[..] { Some(own) } else { crate::commands::kv::prefix_end(resource) }
    }

    /// Fails unless the namespace can come back, given its object at the `earlier` moment and now.
    pub(super) fn check(
        &self,
        earlier: Option<&KeyValue>,
        present: Option<&KeyValue>,
    ) -> Result<(), Failure> {
        let is_terminating = |metadata: &Metadata| metadata.deletion_timestamp.is_some();
        let problem = match (earlier.map(Metadata::of), present.and_then(Metadata::of)) {
            (None, _) => "did not exist at that moment; name a moment before its deletion",
            (Some(None), _) => {
                "is encrypted, so this command cannot tell whether it was terminating; bring back \
                 its keys by their prefixes"
            }
            (Some(Some(earlier)), _) if is_terminating(&earlier) => {
                "was already terminating at that moment, and would be deleted again; name an \
                 earlier one"
            }
            (_, Some(present)) if is_terminating(&present) => {
                "is still terminating, and would delete its objects again; wait until it is gone"
            }
            _ => return Ok(()),
        };
        Err(Failure::Failed(format!("the namespace {} {problem}", self.name)))
    }

    /// When to write `row`.
    pub(super) fn rank(&self, row: &KeyValue, spool: &Spool) -> Result<Rank, SpoolError> {
        let stage = |stage| Ok(Rank { stage, ..Rank::default() });
        if row.key == self.key() {
            return stage(0);
        }
        // An encrypted object may have any owner.
        let Some(Metadata { uid, owner_references, .. }) = Metadata::of(row) else {
            return stage(3);
        };
        if owner_references.is_empty() && !spool.has_dependents(&uid)? {
            return stage(1);
        }

        // With several topmost owners, the object goes with the one that is written last.
        let mut rank = Rank { stage: 2, ..Rank::default() };
        let mut generation = BTreeSet::from([uid]);
        while !generation.is_empty() && rank.depth < OWNERS_DEPTH_MAX {
            rank.depth += 1;
            for uid in std::mem::take(&mut generation) {
                let owners = spool.owners(&uid)?;
                if owners.is_empty() {
                    rank.top_owner = uid.max(rank.top_owner);
                }
                generation.extend(owners);
            }
        }
        Ok(rank)
    }

    /// How many of these objects can be written together. Kubernetes resumes the watch of a
    /// resource after a revision, so no two objects of one resource may get the same.
    pub(super) fn count_together<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> usize {
        let mut resources = BTreeSet::new();
        keys.take_while(|key| resources.insert(self.resource_of(key))).count()
    }
}

/// Records the owners of each object in the spool, which [`Namespace::rank`] needs.
pub(super) fn note_owners(spool: &Spool) -> Result<(), SpoolError> {
    let mut after = None;
    while let rows = spool.rows_after(after.as_ref())?
        && let Some(last) = rows.last()
    {
        after = Some(last.key.clone());
        for Metadata { uid, owner_references, .. } in rows.iter().filter_map(Metadata::of) {
            spool.set_owners(&uid, owner_references.into_iter().map(|it| it.uid).collect())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> Namespace {
        Namespace::new(None, "shop").unwrap()
    }

    #[test]
    fn only_the_keys_of_one_namespace_are_taken() {
        let contains = |key| shop().contains(format!("/registry/{key}").as_bytes());
        for key in ["namespaces/shop", "pods/shop/a", "services/specs/shop/a", "a.io/bs/shop/c"] {
            assert!(contains(key), "{key}");
        }
        for key in [
            "namespaces/shop-eu",
            "pods/shop-eu/a",
            "pods/a/shop",
            "a.io/shop/c",
            "a.io/bs/shop",
            "minions/shop",
            "",
        ] {
            assert!(!contains(key), "{key}");
        }
    }

    #[test]
    fn other_namespaces_are_skipped() {
        let skip =
            |key: &str| shop().skip_from(key.as_bytes()).map(|it| String::from_utf8(it).unwrap());
        assert_eq!(skip("/registry/pods/shop-eu/a").unwrap(), "/registry/pods/shop/");
        assert_eq!(skip("/registry/a.io/bs/zoo/c").unwrap(), "/registry/a.io/bs0");
        assert_eq!((skip("/registry/pods/shop/a"), skip("/registry/namespaces/a")), (None, None));
    }

    #[test]
    fn a_terminating_namespace_is_refused_in_either_encoding() {
        let row = |value: &'static [u8]| KeyValue { value: value.into(), ..KeyValue::default() };
        let active = row(b"k8s\0\x12\x05\x0a\x03\x2a\x01u");
        let binary = row(b"k8s\0\x12\x06\x0a\x04\x4a\x02\x08\x01");
        let json = row(br#"{"metadata":{"deletionTimestamp":"2027-01-01T00:00:00Z"}}"#);
        let refusal = |earlier, present| shop().check(earlier, present).unwrap_err().to_string();

        assert!(shop().check(Some(&active), Some(&active)).is_ok());
        assert!(refusal(Some(&binary), None).contains("was already terminating"));
        assert!(refusal(Some(&active), Some(&json)).contains("is still terminating"));
        assert!(refusal(None, None).contains("did not exist"));
    }
}

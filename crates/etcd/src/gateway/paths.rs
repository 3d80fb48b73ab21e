//! Finds the method at one of the gateway's paths.

use crate::methods::{METHODS, Method};

/// The method at a path. As in etcd, `/v3beta/` is an alias of `/v3/`.
pub(crate) fn method_of(path: &str) -> Option<Method> {
    let rest = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    let is_wanted = |path: &&str| path.strip_prefix("/v3/") == Some(rest);
    METHODS.iter().find(|row| row.json_paths.iter().any(is_wanted)).map(|row| row.method)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_of_etcds_gateway_has_a_path_and_every_path_one_method() {
        for row in METHODS {
            for path in row.json_paths {
                assert_eq!(method_of(path), Some(row.method), "{path}");
            }
        }
        let missing = METHODS.iter().filter(|row| row.json_paths.is_empty());
        let missing: Vec<_> = missing.map(|row| row.name).collect();
        // etcd's gateway has no range streams or health checks either. The rest is only for
        // `jangada migrate` and `jangada quota`.
        assert_eq!(missing, ["RangeStream", "Step", "Set", "Delete", "List", "Check", "Watch"]);
    }

    #[test]
    fn v3beta_is_an_alias_of_v3() {
        assert_eq!(method_of("/v3beta/kv/put"), Some(Method::Put));
        assert_eq!(method_of("/v3/kv/put"), Some(Method::Put));
        assert_eq!(method_of("/v3alpha/kv/put"), None);
        assert_eq!(method_of("/v3/kv/put/"), None);
    }
}

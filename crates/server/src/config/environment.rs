//! Reads settings from environment variables: `ETCD_` followed by the flag's name in upper case.

use std::collections::BTreeMap;

use super::table;

const PREFIX: &str = "ETCD_";

/// The environment variable of a setting.
#[must_use]
pub fn variable_of(name: &str) -> String {
    format!("{PREFIX}{}", name.to_ascii_uppercase().replace('-', "_"))
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Environment {
    /// The non-empty variables, by setting.
    pub settings: BTreeMap<&'static str, String>,
    /// Unknown variables, each with the most similar known one. They only warn, because Kubernetes
    /// sets some for a service named `etcd`.
    pub unknown: Vec<(String, Option<String>)>,
    /// The settings whose variables have the prefix that only clients read.
    pub misnamed: Vec<&'static str>,
}

/// Sorts the variables into known and unknown ones. An empty variable counts as unset.
pub(super) fn parse(variables: impl IntoIterator<Item = (String, String)>) -> Environment {
    let known: BTreeMap<String, &'static str> =
        table::all().map(|setting| (variable_of(setting.name), setting.name)).collect();
    let mut environment = Environment::default();
    for (variable, value) in variables {
        if let Some(rest) = variable.strip_prefix("JANGADA_").filter(|_| !value.is_empty()) {
            environment.misnamed.extend(known.get(&format!("{PREFIX}{rest}")));
        }
        if !variable.starts_with(PREFIX) || value.is_empty() {
            continue;
        }
        match known.get(&variable) {
            Some(name) => {
                environment.settings.insert(name, value);
            }
            None => {
                let name = variable[PREFIX.len()..].to_ascii_lowercase().replace('_', "-");
                environment.unknown.push((variable, table::nearest(&name).map(variable_of)));
            }
        }
    }
    environment.unknown.sort();
    environment
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_split_into_known_and_unknown() {
        let variables = [
            ("ETCD_NAME", "a"),
            ("ETCD_DATA_DIR", ""),
            ("ETCD_PORT", "tcp://10.0.0.1:2379"),
            ("ETCD_INITAL_CLUSTER", "a=b"),
            ("ETCDCTL_API", "3"),
            ("PATH", "/bin"),
        ];
        let environment = parse(variables.map(|(k, v)| (k.to_owned(), v.to_owned())));
        assert_eq!(environment.settings, BTreeMap::from([("name", "a".to_owned())]));
        assert_eq!(
            environment.unknown,
            [
                ("ETCD_INITAL_CLUSTER".to_owned(), Some("ETCD_INITIAL_CLUSTER".to_owned())),
                ("ETCD_PORT".to_owned(), None),
            ]
        );
    }
}

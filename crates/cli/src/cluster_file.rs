//! The file in which `jangada dev` records its members and their processes.
//!
//! It also marks the folder as created by `jangada dev`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::failure::Failure;

const NAME: &str = "jangada-dev.json";

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    /// The ID of the parent process.
    pub(crate) pid: u32,
    /// The members, in the order of their ports.
    pub(crate) members: Vec<DevMember>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DevMember {
    pub(crate) name: String,
    pub(crate) pid: u32,
    /// Its client address, as `host:port`.
    pub(crate) endpoint: String,
    /// Its peer address, as `host:port`.
    pub(crate) peer: String,
}

impl ClusterFile {
    pub(crate) fn path(folder: &Path) -> PathBuf {
        folder.join(NAME)
    }

    pub(crate) fn read(folder: &Path) -> Result<ClusterFile, Failure> {
        let path = ClusterFile::path(folder);
        let text = std::fs::read(&path).map_err(|error| error.to_string());
        text.and_then(|text| serde_json::from_slice(&text).map_err(|error| error.to_string()))
            .map_err(|problem| unusable(&path, &problem))
    }

    /// Writes atomically, so that no reader sees a partial file.
    pub(crate) fn write(&self, folder: &Path) -> Result<(), Failure> {
        let path = ClusterFile::path(folder);
        let other = path.with_extension("json.new");
        let text = serde_json::to_vec_pretty(self).expect("names and numbers are always JSON");
        std::fs::write(&other, text)
            .and_then(|()| std::fs::rename(&other, &path))
            .map_err(|error| unusable(&path, &error.to_string()))
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.endpoint.clone()).collect()
    }
}

fn unusable(path: &Path, problem: &str) -> Failure {
    Failure::Failed(format!(
        "{} cannot be used ({problem}); start a cluster with 'jangada dev', or name the leader's \
         process with --pid",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_values_are_read_back() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let member = DevMember {
            name: "m1".to_owned(),
            pid: 7,
            endpoint: "127.0.0.1:2379".to_owned(),
            peer: "127.0.0.1:2380".to_owned(),
        };
        let file = ClusterFile { pid: 6, members: vec![member] };
        file.write(folder.path()).expect("a writable directory");
        assert_eq!(ClusterFile::read(folder.path()).expect("it is there"), file);
        assert_eq!(file.endpoints(), ["127.0.0.1:2379"]);
    }

    #[test]
    fn a_missing_cluster_file_is_reported_with_advice() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let error = ClusterFile::read(folder.path()).expect_err("there is none").to_string();
        assert!(error.contains("start a cluster with 'jangada dev'"), "{error}");
    }
}

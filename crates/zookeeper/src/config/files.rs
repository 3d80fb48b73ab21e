//! Keeps the servers in the configuration files up to date after a reconfig, as ZooKeeper does
//! (Dynamic Reconfiguration, "Dynamic configuration file").
//!
//! Operators' probes read those files, and a server that has lost its data must find the present
//! servers in them. The lines `server.N` go to `zoo.cfg.dynamic.VERSION`, and `zoo.cfg` then names
//! that file. Each step is atomic, so a crash leaves either the old servers or the new ones.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::{Config, properties};
use crate::ensemble::{Ensemble, Server, ServerId};

/// A server's configuration files, and the servers that they list now.
#[derive(Debug)]
pub(crate) struct ServerFiles {
    /// `zoo.cfg`.
    path: PathBuf,
    dynamic_path: RefCell<Option<PathBuf>>,
    ensemble: RefCell<Ensemble>,
}

impl ServerFiles {
    pub(crate) fn of(config: &Config) -> ServerFiles {
        let (path, dynamic_path) = config.files.clone();
        let (dynamic_path, ensemble) = (dynamic_path.into(), config.ensemble.clone().into());
        ServerFiles { path, dynamic_path, ensemble }
    }

    /// The servers that the files list, or would list if they could be written.
    pub(crate) fn ensemble(&self) -> Ensemble {
        self.ensemble.borrow().clone()
    }

    /// Makes the files of the server `own` list `ensemble`. A failure is only logged: the files may
    /// be read-only, and the server has the ensemble in its own folder too.
    pub(crate) fn update(&self, own: ServerId, ensemble: &Ensemble) {
        let (listed, mut next) = (self.ensemble(), ensemble.clone());
        // The own host says where to listen. A server that has left needs its line to return.
        if let Some(line) = listed.servers.get(&own) {
            next.servers.entry(own).or_insert_with(|| line.clone()).host.clone_from(&line.host);
        }
        if !next.supersedes(&listed) {
            return;
        }
        if let Err(error) = self.write(&next, own) {
            let file = self.path.display();
            tracing::warn!(
                %error,
                %file,
                "cannot write the new servers; its directory must be writable"
            );
        }
        self.ensemble.replace(next);
    }

    fn write(&self, ensemble: &Ensemble, own: ServerId) -> io::Result<()> {
        let path = std::path::absolute(&self.path)?;
        let dynamic_path = with_suffix(&path, &format!(".dynamic.{:x}", ensemble.version));
        let lines = ensemble.servers.iter().map(|(id, server)| format!("server.{id}={server}\n"));
        replace(&dynamic_path, lines.collect::<String>().as_bytes(), &path)?;

        let old = fs::read(&path)?;
        if self.dynamic_path.borrow().is_none() {
            replace(&with_suffix(&path, ".bak"), &old, &path)?;
        }
        let mut new = without_servers(&as_utf8(&old), ensemble.servers.get(&own));
        let name = dynamic_path.to_string_lossy().replace('\\', "\\\\");
        writeln!(new, "dynamicConfigFile={name}")?;
        replace(&path, &new, &path)?;

        // A file without a version is the operator's, whose scripts may look for it.
        let earlier = self.dynamic_path.replace(Some(dynamic_path.clone()));
        let is_spent =
            |earlier: &PathBuf| version_of(earlier).is_some_and(|of| of != ensemble.version);
        earlier.filter(is_spent).map_or(Ok(()), fs::remove_file)
    }
}

/// The version at the end of a name such as `zoo.cfg.dynamic.100000007`.
pub(super) fn version_of(dynamic_path: &Path) -> Option<i64> {
    let (_, digits) = dynamic_path.file_name()?.to_str()?.rsplit_once(".dynamic.")?;
    i64::from_str_radix(digits, 16).ok()
}

/// The bytes of a file with a byte-order mark as UTF-8, so that a line can be added to them. Bytes
/// that are no such text stay as they are, because comments may be in any encoding.
fn as_utf8(bytes: &[u8]) -> Vec<u8> {
    jangada_text::decode(bytes).map_or_else(|_| bytes.to_vec(), String::into_bytes)
}

/// The text of `zoo.cfg` without its servers. It also loses each port for clients that the `own`
/// server's line has, which would overrule that line. All other lines stay as they are.
fn without_servers(text: &[u8], own: Option<&Server>) -> Vec<u8> {
    let has_client = own.is_some_and(|own| own.client.is_some());
    let has_secure_client = own.is_some_and(|own| own.secure_client.is_some());
    let is_replaced = |key: &String| {
        key.starts_with("server.")
            || key == "dynamicConfigFile"
            || has_client && key == "clientPort"
            || has_secure_client && key == "secureClientPort"
    };
    let (mut kept, mut setting) = (Vec::new(), Vec::new());
    for line in text.split_inclusive(|byte| *byte == b'\n').chain([&b""[..]]) {
        let line_is_comment = line.trim_ascii_start().starts_with(b"#") && setting.is_empty();
        setting.extend_from_slice(line);
        let backslashes = line.trim_ascii_end().iter().rev().take_while(|byte| **byte == b'\\');
        if backslashes.count() % 2 == 1 && !line_is_comment {
            continue;
        }
        if !properties::parse(&jangada_text::decode_lossy(&setting)).keys().any(is_replaced) {
            kept.extend_from_slice(&setting);
        }
        setting.clear();
    }
    if kept.last().is_some_and(|byte| *byte != b'\n') {
        kept.push(b'\n');
    }
    kept
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Replaces a file atomically and durably. It gets the permissions of `model`, which may hold
/// passwords.
fn replace(path: &Path, bytes: &[u8], model: &Path) -> io::Result<()> {
    let draft = with_suffix(path, ".tmp");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
    file.set_permissions(fs::metadata(model)?.permissions())?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&draft, path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_follow_each_reconfig_and_keep_all_other_lines() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let path = home.path().join("zoo.cfg");
        let kept =
            format!("# ours\ndataDir={}\nstandaloneEnabled=\\\n  false\n", home.path().display());
        let first = format!("{kept}clientPort=3\nserver.1=0.0.0.0:1:\\\n2;3");
        fs::write(&path, &first).expect("it is writable");
        let read = || Config::read(&path, "").expect("it is valid");
        let names = || {
            let entries = fs::read_dir(home.path()).expect("it exists").flatten();
            let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
            names.sort();
            names
        };
        fs::write(home.path().join("myid"), "1").expect("it is writable");
        let files = ServerFiles::of(&read());
        let update = |text: &str| files.update(1, &text.parse().expect("it is valid"));

        update("server.1=one:1:2;3\nversion=0");
        assert_eq!(names(), ["myid", "zoo.cfg"], "nothing has changed");
        update("server.1=one:1:2;3\nserver.2=two:1:2:observer;3\nversion=a");
        update("server.1=one:1:2;4\nserver.2=two:1:2;3\nversion=1b");
        assert_eq!(names(), ["myid", "zoo.cfg", "zoo.cfg.bak", "zoo.cfg.dynamic.1b"]);
        assert_eq!(fs::read_to_string(home.path().join("zoo.cfg.bak")).ok(), Some(first));
        let named = format!("{kept}dynamicConfigFile={}.dynamic.1b\n", path.display());
        assert_eq!(fs::read_to_string(&path).ok(), Some(named));
        let listed = "server.1=0.0.0.0:1:2;4\nserver.2=two:1:2;3\nversion=1b".parse();
        assert_eq!(Ok(read().ensemble), listed);
        assert_eq!(read().client_address.map(|address| address.1), Some(4));

        update("server.2=two:1:2;3\nserver.3=three:1:2;3\nversion=1c");
        assert_eq!(read().ensemble.servers.len(), 3, "a server that has left can still start");
    }

    #[test]
    fn a_file_that_already_lists_the_servers_gets_their_version() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let path = home.path().join("zoo.cfg");
        let servers = "server.1=one:1:2;3\nserver.2=two:1:2;3\n";
        fs::write(&path, format!("dataDir={}\n{servers}", home.path().display())).unwrap();
        fs::write(home.path().join("myid"), "1").expect("it is writable");
        let read = || Config::read(&path, "").expect("it is valid");

        let reconfigured = format!("{servers}version=1b").parse().expect("it is valid");
        ServerFiles::of(&read()).update(1, &reconfigured);
        assert_eq!(read().ensemble, reconfigured);
    }
}

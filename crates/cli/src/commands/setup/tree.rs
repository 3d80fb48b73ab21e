//! Reads and writes the directories of `setup`.
//!
//! ```text
//! admin/                 the plan, the secrets, and root's certificate
//! admin/authorities-1/   the CAs with their keys and all that they have issued
//! admin/prometheus/      what Prometheus needs
//! clients/NAME/          a client's certificate
//! NAME/                  what a member needs
//! ```

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bech32::{Bech32, Hrp};
use jangada_ops::life_cycle::{FileSystem, LocalFiles};
use jangada_tls::{Authorities, Issued, TlsError};
use ring::rand::{SecureRandom, SystemRandom};

use super::files;
use super::plan::{ADMIN, CLIENTS, PEER_PORT, Plan, url};
use crate::arguments::admin_dir::{ENDPOINTS, SECRET, TLS_FILES};
use crate::commands::cert::{CA_DAYS, LEAF_DAYS};
use crate::failure::Failure;

const ROOT_PASSWORD: &str = "root-password";
const BACKUP_KEY: &str = "backup-key";

/// A member's files of certificates, each after the flag that names it.
pub(super) const MEMBER_CERTIFICATES: [(&str, &str); 4] = [
    ("trusted-ca-file", "ca.pem"),
    ("peer-trusted-ca-file", "peer-ca.pem"),
    ("cert-file", "server.pem"),
    ("peer-cert-file", "peer.pem"),
];

/// What becomes of the certificates that exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Certificates {
    Keep,
    Renew,
}

/// The directory that holds `admin` and the members' directories.
pub(super) struct Tree {
    root: PathBuf,
    /// The files that this command has written, except those of the authorities.
    changed: Vec<PathBuf>,
}

impl Tree {
    pub(super) fn open(root: &Path) -> Result<Tree, Failure> {
        if root.exists() && !root.is_dir() {
            return Err(Failure::Usage(format!("{} is no directory", root.display())));
        }
        Ok(Tree { root: root.strip_prefix(".").unwrap_or(root).to_owned(), changed: Vec::new() })
    }

    pub(super) fn admin(&self) -> PathBuf {
        self.root.join(ADMIN)
    }

    pub(super) fn plan_path(&self) -> PathBuf {
        self.admin().join("cluster.json")
    }

    pub(super) fn changed(&self) -> &[PathBuf] {
        &self.changed
    }

    /// Reads the plan; `None` if there is none yet.
    pub(super) fn plan(&self) -> Result<Option<Plan>, Failure> {
        let path = self.plan_path();
        let text = match jangada_text::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| unreadable(&path, &error))?,
        };
        let plan = serde_json::from_str::<Plan>(&text).map_err(|error| error.to_string());
        let plan = plan.and_then(|plan| plan.check().map(|()| Some(plan)));
        plan.map_err(|problem| Failure::Failed(format!("{}: {problem}", path.display())))
    }

    /// Fails if a directory for one of these new members holds anything, such as another cluster's.
    pub(super) fn check_unused<'a>(
        &self,
        members: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), Failure> {
        for folder in members.into_iter().map(|name| self.root.join(name)) {
            if folder.exists() && !folder.read_dir().is_ok_and(|mut files| files.next().is_none()) {
                return Err(Failure::Failed(format!(
                    "{} exists, but belongs to no member of {}; bring that file back, move the \
                     directory away, or choose another name or --dir",
                    folder.display(),
                    self.plan_path().display()
                )));
            }
        }
        Ok(())
    }

    /// Draws the secrets of a new cluster, and creates its authorities.
    pub(super) fn begin(&mut self, plan: &Plan) -> Result<(), Failure> {
        self.check_unused(plan.members.keys())?;
        let prefix = Hrp::parse_unchecked("age-secret-key-");
        let key = bech32::encode_upper::<Bech32>(prefix, &random::<32>()?).expect("it is short");
        let secrets = [
            (SECRET, random_text::<32>()?),
            (ROOT_PASSWORD, random_text::<16>()?),
            (BACKUP_KEY, key),
        ];
        for (name, secret) in secrets {
            self.put_once(self.admin().join(name), &format!("{secret}\n"))?;
        }
        self.create_authorities(plan.authorities.issuing)
    }

    /// Creates a generation of the authorities, unless it exists.
    pub(super) fn create_authorities(&self, generation: u32) -> Result<(), Failure> {
        let directory = self.authorities(generation);
        if directory.exists() {
            return Ok(());
        }
        // Both authorities appear at once, so an interruption leaves no half.
        let draft = directory.with_extension("new");
        LocalFiles.remove(&draft).map_err(|error| unwritable(&draft, &error))?;
        Authorities { directory: draft.clone(), days: CA_DAYS, renew: false }
            .create()
            .map_err(refused)?;
        LocalFiles.rename(&draft, &directory).map_err(|error| unwritable(&directory, &error))
    }

    /// Saves the plan, and makes all files follow it.
    pub(super) fn write(&mut self, plan: &Plan, certificates: Certificates) -> Result<(), Failure> {
        self.check_whole(plan)?;
        let text = serde_json::to_string_pretty(plan).expect("a plan has only text as keys");
        self.put(self.plan_path(), &format!("{text}\n"))?;

        let users =
            ["root", "prometheus"].into_iter().chain(plan.clients.iter().map(String::as_str));
        for user in BTreeSet::from_iter(users) {
            self.issue(plan, &[format!("{user}-client")], certificates, |ca| ca.client(user))?;
        }
        for (name, host) in &plan.members {
            let stems = [format!("{name}-server"), format!("{name}-peer")];
            self.issue(plan, &stems, certificates, |ca| {
                ca.member(name, std::slice::from_ref(host))
            })?;
        }

        self.write_client(plan, &self.admin(), "root")?;
        self.write_prometheus(plan)?;
        for user in &plan.clients {
            self.write_client(plan, &self.root.join(CLIENTS).join(user), user)?;
        }
        plan.members.iter().try_for_each(|(name, host)| self.write_member(plan, name, host))
    }

    /// Fails if `admin` is damaged, or disagrees with a member. Writing would spread that.
    fn check_whole(&self, plan: &Plan) -> Result<(), Failure> {
        let authorities = self.authorities(plan.authorities.issuing);
        for key in ["ca-key.pem", "peer-ca-key.pem"] {
            read(&authorities.join(key))?;
        }

        for secret in [SECRET, ROOT_PASSWORD, BACKUP_KEY] {
            let original = self.admin().join(secret);
            let text = read(&original)?;
            let mut copies = plan.members.keys().map(|name| self.root.join(name).join(secret));
            if let Some(copy) = copies.find(|copy| read(copy).is_ok_and(|own| own != text)) {
                let (original, copy) = (original.display(), copy.display());
                return Err(Failure::Failed(format!(
                    "{original} and {copy} differ; replace the wrong one by the right one"
                )));
            }
        }

        for (name, host) in &plan.members {
            let (file, url) = (self.root.join(name).join("jangada.yaml"), url(host, PEER_PORT));
            if read(&file).is_ok_and(|text| !text.contains(&url)) {
                return Err(Failure::Failed(format!(
                    "{} does not name {url}, as {} does; to move a member, add one with another \
                     name, and remove the old one",
                    file.display(),
                    self.plan_path().display()
                )));
            }
        }
        Ok(())
    }

    /// The serial numbers of the certificates in a member's file.
    pub(super) fn serials(&self, member: &str, file: &str) -> Result<BTreeSet<String>, Failure> {
        let found = jangada_tls::expiries(&self.root.join(member).join(file)).map_err(refused)?;
        Ok(found.into_iter().map(|expiry| expiry.serial).collect())
    }

    fn authorities(&self, generation: u32) -> PathBuf {
        self.admin().join(format!("authorities-{generation}"))
    }

    /// Lets the issuing authorities sign the certificates with these file stems, if that is due.
    ///
    /// A certificate of new authorities keeps the key that it had. So its files may reach a member
    /// in any order, and the member never holds a certificate without its key.
    fn issue(
        &self,
        plan: &Plan,
        stems: &[String],
        certificates: Certificates,
        sign: impl FnOnce(&Authorities) -> Result<Vec<Issued>, TlsError>,
    ) -> Result<(), Failure> {
        let directory = self.authorities(plan.authorities.issuing);
        let exists = |name: String| directory.join(name).exists();
        if certificates == Certificates::Keep
            && stems.iter().all(|stem| exists(format!("{stem}.pem")))
        {
            return Ok(());
        }

        let earlier = self.authorities(plan.authorities.issuing.saturating_sub(1));
        let keys = stems.iter().map(|stem| format!("{stem}-key.pem"));
        for key in keys.clone().filter(|key| !exists(key.clone()) && earlier.join(key).exists()) {
            let (text, path) = (read(&earlier.join(&key))?, directory.join(key));
            LocalFiles
                .replace(&path, text.as_bytes())
                .map_err(|error| unwritable(&path, &error))?;
        }
        let renew = keys.clone().all(exists);
        if !renew {
            // What an interrupted run has left of a new member has reached nobody.
            for path in stems.iter().map(|stem| directory.join(format!("{stem}.pem"))) {
                LocalFiles.remove(&path).map_err(|error| unwritable(&path, &error))?;
            }
        }
        sign(&Authorities { directory, days: LEAF_DAYS, renew }).map(drop).map_err(refused)
    }

    fn write_member(&mut self, plan: &Plan, name: &str, host: &str) -> Result<(), Failure> {
        let folder = self.root.join(name);
        for secret in [SECRET, ROOT_PASSWORD, BACKUP_KEY] {
            self.put(folder.join(secret), &read(&self.admin().join(secret))?)?;
        }
        for bundle in ["ca.pem", "peer-ca.pem"] {
            self.put(folder.join(bundle), &self.bundle(plan, bundle)?)?;
        }
        for file in ["server-key.pem", "server.pem", "peer-key.pem", "peer.pem"] {
            self.put(folder.join(file), &self.issued(plan, name, file)?)?;
        }
        self.put(folder.join("members"), &files::members(plan))?;
        self.put_once(folder.join("environment"), files::ENVIRONMENT)?;
        self.put_once(folder.join("jangada.yaml"), &files::configuration(plan, name, host))
    }

    /// Writes a directory that `--admin-dir` takes.
    fn write_client(&mut self, plan: &Plan, folder: &Path, user: &str) -> Result<(), Failure> {
        let [bundle, certificate, key] = TLS_FILES;
        self.put(folder.join(bundle), &self.bundle(plan, bundle)?)?;
        for file in [key, certificate] {
            self.put(folder.join(file), &self.issued(plan, user, file)?)?;
        }
        self.put(folder.join(ENDPOINTS), &(plan.endpoints().join("\n") + "\n"))
    }

    /// Prometheus' certificate names no user of the store, so it opens only the metrics.
    fn write_prometheus(&mut self, plan: &Plan) -> Result<(), Failure> {
        let folder = self.admin().join("prometheus");
        self.write_client(plan, &folder, "prometheus")?;
        self.put(folder.join("targets.json"), &files::targets(plan))?;
        self.put_once(folder.join("alerts.yaml"), files::ALERTS)?;
        self.put_once(folder.join("dashboard.json"), files::DASHBOARD)?;
        self.put_once(folder.join("prometheus.yml"), files::PROMETHEUS)
    }

    /// The certificates of all trusted generations of one authority.
    fn bundle(&self, plan: &Plan, file: &str) -> Result<String, Failure> {
        let trusted = plan.authorities.trusted.iter();
        trusted.map(|generation| read(&self.authorities(*generation).join(file))).collect()
    }

    fn issued(&self, plan: &Plan, owner: &str, file: &str) -> Result<String, Failure> {
        read(&self.authorities(plan.authorities.issuing).join(format!("{owner}-{file}")))
    }

    /// Replaces a file in one step, unless it has this text. Only its owner can read it.
    fn put(&mut self, path: PathBuf, text: &str) -> Result<(), Failure> {
        if jangada_text::read(&path).is_ok_and(|present| present == text) {
            return Ok(());
        }
        let folder = path.parent().expect("a file is in a directory");
        let written = LocalFiles.create_private_folder(folder);
        let written = written.and_then(|()| LocalFiles.replace(&path, text.as_bytes()));
        written.map_err(|error| unwritable(&path, &error))?;
        self.changed.push(path);
        Ok(())
    }

    fn put_once(&mut self, path: PathBuf, text: &str) -> Result<(), Failure> {
        if path.exists() { Ok(()) } else { self.put(path, text) }
    }
}

/// Returns `N` random bytes in hexadecimal.
pub(super) fn random_text<const N: usize>() -> Result<String, Failure> {
    random::<N>().map(hex::encode)
}

fn random<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    let drawn = SystemRandom::new().fill(&mut bytes);
    drawn
        .map(|()| bytes)
        .map_err(|_| Failure::Failed("the system has no random numbers".to_owned()))
}

fn read(path: &Path) -> Result<String, Failure> {
    let text = jangada_text::read(path).map_err(|error| unreadable(path, &error))?;
    if text.trim().is_empty() {
        return Err(unreadable(path, &io::Error::other("it is empty")));
    }
    Ok(text)
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!(
        "{} cannot be read ({error}); bring it back from a copy",
        path.display()
    ))
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("{} cannot be written: {error}", path.display()))
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn refused(error: TlsError) -> Failure {
    Failure::Failed(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::plan::Generations;
    use super::*;

    #[test]
    fn damage_to_the_administrators_files_reaches_no_member() {
        let plan = |host: &str| Plan {
            members: [("m1".to_owned(), host.to_owned())].into(),
            clients: BTreeSet::new(),
            backup_url: "/backups".to_owned(),
            state_dir: "/state".to_owned(),
            token: "token".to_owned(),
            authorities: Generations { issuing: 1, trusted: [1].into() },
        };
        let root = tempfile::tempdir().unwrap();
        let mut tree = Tree::open(root.path()).unwrap();
        tree.begin(&plan("a")).unwrap();
        tree.write(&plan("a"), Certificates::Keep).unwrap();
        let written = tree.changed().len();

        assert!(tree.write(&plan("b"), Certificates::Renew).is_err());
        for (file, text) in [(BACKUP_KEY, ""), (SECRET, "cut"), ("authorities-1/ca-key.pem", "")] {
            let path = tree.admin().join(file);
            let whole = fs::read(&path).unwrap();
            fs::write(&path, text).unwrap();
            assert!(tree.write(&plan("a"), Certificates::Keep).is_err(), "{file}");
            fs::write(&path, whole).unwrap();
        }
        tree.write(&plan("a"), Certificates::Keep).unwrap();
        assert_eq!(tree.changed().len(), written);
    }
}

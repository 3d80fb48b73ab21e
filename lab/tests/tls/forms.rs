//! The forms of certificates that serve etcd, and what Jangada says to each.
//!
//! OpenSSL makes the certificates and presents them, so neither server is tested by its own code.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{LIMIT, Members, text};
use crate::bad_input::{assert_says, refused};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, third_party, until};

use Answer::{Accepts, NeedsAwsLc, Refuses};

/// The only name that the servers admit.
const HOST: &str = "m1.etcd";

#[derive(Clone, Copy)]
enum Answer {
    Accepts,
    /// With these words in the reason.
    Refuses(&'static str),
    NeedsAwsLc,
}

/// A chain. Its certificates have the lines of OpenSSL's configuration that are given here, after
/// the usual ones.
#[derive(Clone, Copy)]
struct Form {
    /// The keys of the authorities, and that of the leaf.
    keys: [&'static str; 2],
    /// Options for the signature of the leaf.
    signature: &'static str,
    intermediate: Option<&'static str>,
    leaf: &'static str,
}

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";

const fn keys(authority: &'static str, leaf: &'static str, signature: &'static str) -> Form {
    Form { keys: [authority, leaf], signature, intermediate: None, leaf: "" }
}

const fn leaf(leaf: &'static str) -> Form {
    Form { leaf, ..keys(P256, P256, "") }
}

const fn intermediate(lines: &'static str) -> Form {
    Form { intermediate: Some(lines), ..leaf("") }
}

/// Each form with our answer, and the first of etcd's releases that is known to accept it.
#[rustfmt::skip]
const FORMS: [(Form, Answer, &str); 25] = [
    (keys(P256, P256, ""), Accepts, "3.4"),
    (keys(P384, P384, "-md sha384"), Accepts, "3.4"),
    (keys("ed25519", "ed25519", ""), Accepts, "3.4"),
    (keys("rsa:2048", "rsa:2048", ""), Accepts, "3.4"),
    (keys("rsa:3072", P256, "-md sha512"), Accepts, "3.4"),
    (keys("rsa:2048", P256, "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:-1"), Accepts, "3.4"),
    (keys(P256, P256, "-md sha512"), NeedsAwsLc, "3.4"),
    (keys(P384, P384, "-md sha512"), NeedsAwsLc, "3.4"),
    (keys(P256, "rsa:1024", ""), Refuses("less than 2048 bits"), "3.4"),
    (keys("rsa:1024", P256, ""), Refuses("less than 2048 bits"), "3.4"),
    (leaf("extendedKeyUsage = serverAuth, clientAuth"), Accepts, "3.4"),
    (leaf("extendedKeyUsage = anyExtendedKeyUsage"), Accepts, "3.4"),
    (leaf("subjectAltName = critical, DNS:M1.ETCD"), Accepts, "3.4"),
    (leaf("subjectAltName = DNS:*.etcd"), Accepts, "3.4"),
    (leaf("basicConstraints = critical, CA:TRUE"), Accepts, "3.4"),
    (leaf("certificatePolicies = 1.2.3.4"), Accepts, "3.4"),
    (Form { leaf: POLICIES, ..intermediate(POLICIES) }, Accepts, "3.4"),
    (intermediate(""), Accepts, "3.4"),
    (intermediate("extendedKeyUsage = anyExtendedKeyUsage"), Accepts, "3.4"),
    (intermediate("nameConstraints = critical, permitted;DNS:.etcd"), Accepts, "3.4"),
    (intermediate("nameConstraints = critical, permitted;IP:10.0.0.0/255.0.0.0"), Accepts, "3.4"),
    (Form {
        leaf: "subjectAltName = DNS:m1.etcd, URI:spiffe://example.org/m1",
        ..intermediate("nameConstraints = critical, permitted;URI:example.org")
    }, Refuses("name constraints"), "3.4"),
    (Form {
        leaf: "subjectAltName = DNS:m1.etcd, email:m1@example.org",
        ..intermediate("nameConstraints = critical, permitted;email:example.org")
    }, Refuses("name constraints"), "3.4"),
    (intermediate("nameConstraints = permitted;dirName:ours\n[ours]\nCN = leaf"),
        Refuses("name constraints"), "3.4"),
    (intermediate("policyConstraints = critical, inhibitPolicyMapping:0"),
        Refuses("policy constraints"), "3.7"),
];

const POLICIES: &str = "certificatePolicies = critical, 1.2.3.4";

/// A certificate as its form says, and then its twins, which every server must refuse.
const VARIANTS: [&str; 5] = ["good", "of-another-authority", "expired", "revoked", "misnamed"];

const AUTHORITY: &str = "basicConstraints = critical, CA:TRUE\nkeyUsage = keyCertSign, cRLSign";

const SETTINGS: &str = "[ca]\ndefault_ca = own\n[own]\ndatabase = index\ndefault_md = sha256\n\
                        new_certs_dir = .\nrand_serial = yes\nunique_subject = no\n\
                        default_days = 9\npolicy = names\n[names]\ncommonName = supplied";

impl Answer {
    fn refusal(self) -> Option<&'static str> {
        match self {
            Refuses(words) => Some(words),
            NeedsAwsLc if !cfg!(feature = "aws-lc") => Some("aws-lc"),
            Accepts | NeedsAwsLc => None,
        }
    }
}

/// A folder with `trusted.pem`, `revoked.crl`, and for each form `N.key` and `N-VARIANT.pem`.
struct Workshop(PathBuf);

impl Workshop {
    fn new(folder: &Path, forms: impl IntoIterator<Item = Form>) -> Workshop {
        let workshop = Workshop(folder.to_owned());
        workshop.write("settings", SETTINGS);
        workshop.write("index", "");
        let mut trusted = String::new();
        for (number, form) in forms.into_iter().enumerate() {
            workshop.make(number, form);
            trusted += &workshop.read(&format!("{number}-root.pem"));
        }
        workshop.write("trusted.pem", &trusted);
        workshop.authority("0-root", "-gencrl -crldays 9 -out revoked.crl");
        workshop
    }

    fn make(&self, number: usize, form: Form) {
        let ([authority_key, leaf_key], signature) = (form.keys, form.signature);
        self.request(&number.to_string(), "leaf", leaf_key);

        // The other authorities have the same names as ours, so only a signature tells them apart.
        let [(ours, chain), (other, other_chain)] = ["", "other-"].map(|owner| {
            let [root, middle] = ["root", "middle"].map(|name| format!("{number}-{owner}{name}"));
            self.request(&root, &format!("root{number}"), authority_key);
            self.write("lines", AUTHORITY);
            self.openssl(&format!(
                "x509 -req -in {root}.csr -key {root}.key -extfile lines -out {root}.pem"
            ));
            let Some(lines) = form.intermediate else { return (root, String::new()) };
            self.request(&middle, &format!("middle{number}"), authority_key);
            let chain = self.issue(&root, &middle, &format!("{AUTHORITY}\n{lines}"), "");
            (middle, chain)
        });

        let lines = format!("subjectAltName = DNS:{HOST}\n{}", form.leaf);
        let expired = format!("{signature} -startdate 20200101000000Z -enddate 20210101000000Z");
        let misnamed = lines.replace("*.etcd", "*.other").replace("m1", "m2").replace("M1", "M2");
        let twins = [
            (&ours, &chain, &lines, signature),
            (&other, &other_chain, &lines, signature),
            (&ours, &chain, &lines, &expired),
            (&ours, &chain, &lines, signature),
            (&ours, &chain, &misnamed, signature),
        ];
        for (variant, (issuer, chain, lines, options)) in VARIANTS.into_iter().zip(twins) {
            let certificate = self.issue(issuer, &number.to_string(), lines, options);
            self.write(&format!("{number}-{variant}.pem"), &(certificate + chain));
        }
        self.authority(&ours, &format!("-revoke {number}-revoked.pem"));
    }

    fn request(&self, file: &str, name: &str, key: &str) {
        let files = format!("-keyout {file}.key -out {file}.csr");
        self.openssl(&format!("req -new -noenc -newkey {key} -subj /CN={name} {files}"));
    }

    fn issue(&self, issuer: &str, file: &str, lines: &str, options: &str) -> String {
        self.write("lines", lines);
        let files = format!("-in {file}.csr -extfile lines -out {file}.pem");
        self.authority(issuer, &format!("-batch -notext {files} {options}"));
        self.read(&format!("{file}.pem"))
    }

    fn authority(&self, name: &str, line: &str) {
        self.openssl(&format!("ca -config settings -cert {name}.pem -keyfile {name}.key {line}"));
    }

    fn openssl(&self, line: &str) {
        let output = self.command(line).output().expect("openssl runs");
        assert!(output.status.success(), "openssl {line}: {}", text(&output));
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("openssl");
        command.args(line.split_whitespace()).current_dir(&self.0);
        command
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.0.join(file), text).expect("a file can be written");
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.join(file)).expect("the file was written")
    }

    /// The flag that names a file of the workshop.
    fn flag(&self, flag: &str, file: &str) -> String {
        format!("--{flag}={}", self.0.join(file).display())
    }

    fn is_admitted(&self, port: u16, number: usize, variant: &str) -> bool {
        self.write("request", "GET /version HTTP/1.0\r\n\r\n");
        let request = File::open(self.0.join("request")).expect("it was written");
        let chain = format!("{number}-{variant}.pem");
        let mut command = self.command(&format!(
            "s_client -quiet -connect 127.0.0.1:{port} -cipher DEFAULT@SECLEVEL=0 -cert {chain} \
             -cert_chain {chain} -key {number}.key"
        ));
        text(&command.stdin(request).output().expect("openssl runs")).contains("etcdserver")
    }

    /// Starts a server that admits the clients of all forms. Also returns its port.
    async fn serve(&self, program: Program) -> (Cluster, u16) {
        let (mut cluster, port) = (Plan::new(program, 1).prepare(), free_port());
        cluster.members[0].client_url = format!("https://127.0.0.1:{port}");
        let mut flags = vec![
            self.flag("cert-file", "0-good.pem"),
            self.flag("key-file", "0.key"),
            self.flag("trusted-ca-file", "trusted.pem"),
            "--client-cert-auth".to_owned(),
            format!("--client-cert-allowed-hostname={HOST}"),
        ];
        // etcd sees no twins, and its releases disagree about the format of this list.
        if matches!(cluster.program, Program::Jangada) {
            flags.push(self.flag("client-crl-file", "revoked.crl"));
        }
        cluster.start_with(0, &Vec::from_iter(flags.iter().map(String::as_str)));
        until(async || self.is_admitted(port, 0, "good").then_some(())).await;
        (cluster, port)
    }
}

fn has_openssl() -> bool {
    let is_found = Command::new("openssl").arg("version").output().is_ok();
    if !is_found {
        third_party::skip("openssl");
    }
    is_found
}

#[test]
fn each_form_gets_its_answer_and_its_twins_are_refused() {
    if !has_openssl() {
        return;
    }
    run(LIMIT, async {
        let folder = tempfile::tempdir().expect("a temporary folder can be made");
        let workshop = Workshop::new(folder.path(), FORMS.map(|(form, ..)| form));

        let (_server, port) = workshop.serve(Program::Jangada).await;
        let peers = Plan::new(Program::Jangada, 2).prepare();
        for (number, (_, answer, _)) in FORMS.into_iter().enumerate() {
            let admitted = VARIANTS.map(|variant| workshop.is_admitted(port, number, variant));
            let is_accepted = answer.refusal().is_none();
            assert_eq!(admitted, [is_accepted, false, false, false, false], "form {number}");

            let Some(words) = answer.refusal() else { continue };
            let plain = peers.command(0);
            let with_tls = plain.get_args().map(|word| match word.to_string_lossy() {
                word if word.contains("client-urls") => word.into_owned(),
                word => word.replace("http:", "https:"),
            });
            let mut command = Command::new(plain.get_program());
            command.args(with_tls).args([
                workshop.flag("peer-cert-file", &format!("{number}-good.pem")),
                workshop.flag("peer-key-file", &format!("{number}.key")),
                workshop.flag("peer-trusted-ca-file", "trusted.pem"),
            ]);
            fs::write(peers.home().join("refused.log"), "").expect("a file can be emptied");
            assert_says(&refused(&peers, command).await, &[words]);
        }

        for etcd in third_party::etcds() {
            let version = etcd.version.clone();
            let (_server, port) = workshop.serve(Program::Etcd(etcd)).await;
            for (number, (.., since)) in FORMS.into_iter().enumerate() {
                let is_known = *version >= *since;
                assert!(
                    !is_known || workshop.is_admitted(port, number, "good"),
                    "{number} {version}"
                );
            }
        }
    });
}

#[test]
fn members_form_a_cluster_with_all_the_rare_forms_at_once() {
    const LEAF: &str = "subjectAltName = DNS:*.etcd, IP:127.0.0.1\nbasicConstraints = CA:TRUE\n\
                        extendedKeyUsage = anyExtendedKeyUsage\n\
                        certificatePolicies = critical, 1.2.3.4";
    if !has_openssl() {
        return;
    }
    run(LIMIT, async {
        let mut members = Members::new(2, "http", "https");
        let workshop =
            Workshop::new(members.folder(), [Form { leaf: LEAF, ..intermediate(POLICIES) }]);
        for member in 0..2 {
            members.members[member].flags.extend([
                workshop.flag("peer-cert-file", "0-good.pem"),
                workshop.flag("peer-key-file", "0.key"),
                workshop.flag("peer-trusted-ca-file", "trusted.pem"),
                format!("--peer-cert-allowed-hostname={HOST}"),
            ]);
            members.start(member);
        }
        members.process(0).logged("ready to serve client requests").await;
        let mut put = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        put.args(["put", "a", "1", "--timeout=60s", "--endpoints", &members.members[1].client]);
        assert!(
            Process::start("put", put, &members.folder().join("put.log")).ended().await.success()
        );
    });
}

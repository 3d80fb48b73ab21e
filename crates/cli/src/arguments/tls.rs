//! TLS options for connections to members, as in etcdctl.

use std::path::PathBuf;

use clap::Args;
use jangada_tls::{Dialer, DialerSettings, KeyPair, Protocol, Trust};

use super::variables;

#[derive(Args, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Tls {
    /// PEM file with the CA certificates that verify the members [default: the system's CA
    /// certificates]
    #[arg(id = "tls-cacert", long = "cacert", global = true, value_name = "FILE",
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER)]
    cacert: Option<PathBuf>,
    /// PEM file with the client certificate
    #[arg(id = "tls-cert", long = "cert", global = true, value_name = "FILE",
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER)]
    cert: Option<PathBuf>,
    /// PEM file with the private key of --cert
    #[arg(id = "tls-key", long = "key", global = true, value_name = "FILE",
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER)]
    key: Option<PathBuf>,
    /// Do not verify the members' certificates
    #[arg(long, global = true,
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER)]
    insecure_skip_tls_verify: bool,
    /// If false, use TLS for endpoints without a scheme even if no certificate is given [default:
    /// true]
    #[arg(long, global = true, value_name = "BOOL", hide_possible_values = true,
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER,
          num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<bool>,
    /// Whether to ignore environment variables, which are about another cluster.
    #[arg(skip)]
    is_alone: bool,
    /// The name that certificates must have, if not that of the host.
    #[arg(skip)]
    server_name: Option<String>,
}

impl Tls {
    /// TLS options that ignore the environment variables. The files are the CA certificates, the
    /// certificate and its key.
    pub(crate) fn alone(
        files: [Option<PathBuf>; 3],
        skip_verify: bool,
        insecure_transport: Option<bool>,
    ) -> Tls {
        let [cacert, cert, key] = files;
        let insecure_skip_tls_verify = skip_verify;
        Tls {
            cacert,
            cert,
            key,
            insecure_skip_tls_verify,
            insecure_transport,
            is_alone: true,
            server_name: None,
        }
    }

    /// Takes those of `files` that no option names, nor a variable unless they outrank it. They are
    /// in the order of [`Tls::alone`].
    pub(super) fn fill_in(&mut self, files: [PathBuf; 3], outranks_variables: bool) {
        let options =
            [("CACERT", &mut self.cacert), ("CERT", &mut self.cert), ("KEY", &mut self.key)];
        for ((name, option), file) in options.into_iter().zip(files) {
            if outranks_variables || variables::text(name).is_none() {
                option.get_or_insert(file);
            }
        }
    }

    /// The same options, for any server.
    pub(crate) fn without_verification(&self) -> Tls {
        Tls { insecure_skip_tls_verify: true, ..self.clone() }
    }

    /// Sets the name that certificates must have, if there is one.
    pub(crate) fn expect(&mut self, server_name: Option<String>) {
        self.server_name = server_name;
    }

    /// Whether to connect to an endpoint over TLS. The endpoint's scheme decides or, without one,
    /// whether there are TLS options.
    pub(crate) fn secures(&self, endpoint: &str) -> bool {
        match endpoint.split_once(":/") {
            Some((scheme, _)) => matches!(scheme, "https" | "unixs"),
            None => self.is_wanted(),
        }
    }

    /// Whether servers must show a certificate of the authority that the options name.
    pub(crate) fn has_own_authority(&self) -> bool {
        self.file("CACERT").is_some() && !self.skips_verification()
    }

    fn skips_verification(&self) -> bool {
        self.flag("INSECURE_SKIP_TLS_VERIFY", self.insecure_skip_tls_verify.then_some(true), false)
    }

    fn is_wanted(&self) -> bool {
        let has_files = ["CACERT", "CERT", "KEY"].iter().any(|name| self.file(name).is_some());
        has_files || self.skips_verification() || self.forbids_plain_text()
    }

    fn forbids_plain_text(&self) -> bool {
        !self.flag("INSECURE_TRANSPORT", self.insecure_transport, true)
    }

    /// Fails if the options forbid plain text, and one of the `endpoints` asks for that.
    pub(crate) fn check(&self, endpoints: &[String]) -> Result<(), String> {
        match endpoints
            .iter()
            .find(|endpoint| self.forbids_plain_text() && endpoint.starts_with("http://"))
        {
            Some(endpoint) => {
                Err(format!("--insecure-transport=false excludes {endpoint}; write https://"))
            }
            None => Ok(()),
        }
    }

    /// Creates the dialer for these options.
    pub(crate) fn dialer(&self) -> Result<Dialer, String> {
        self.dialer_for(b"h2")
    }

    /// Creates a dialer that offers this application protocol (ALPN) instead of gRPC's.
    pub(crate) fn dialer_for(&self, application: &[u8]) -> Result<Dialer, String> {
        let own = match (self.file("CERT"), self.file("KEY")) {
            (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
            (None, None) => None,
            _ => return Err("--cert and --key go together; name both or none".to_owned()),
        };
        let trust = match self.file("CACERT") {
            _ if self.skips_verification() => Trust::Any,
            Some(path) => Trust::File(path),
            None => Trust::System,
        };
        let alpn_protocols = vec![application.to_vec()];
        let protocol = Protocol::default();
        let server_name = self.server_name.clone();
        let passwords = jangada_tls::Passwords::default();
        let settings =
            DialerSettings { own, trust, passwords, server_name, protocol, alpn_protocols };
        Dialer::open(settings).map_err(|error| error.to_string())
    }

    /// Fails if Jangada's members would refuse the client certificate for its form.
    pub(crate) fn check_form(&self) -> Result<(), jangada_tls::TlsError> {
        let (Some(certificate), Some(key)) = (self.file("CERT"), self.file("KEY")) else {
            return Ok(());
        };
        KeyPair { certificate, key }.check_form(self.file("CACERT").as_deref(), &Default::default())
    }

    /// Why members may close the connections of this client. With TLS 1.3 they do so after the
    /// handshake, and their reason rarely arrives.
    pub(crate) fn certificate_problem(&self) -> Option<String> {
        let path = self.file("CERT")?;
        if let Err(form) = self.check_form() {
            return Some(form.to_string());
        }
        Some(match jangada_tls::check_unexpired(&path) {
            Ok(()) => format!(
                "check that the members trust the issuer of your certificate {}",
                path.display()
            ),
            Err(expired) => format!("your {expired}; renew it"),
        })
    }

    fn file(&self, name: &str) -> Option<PathBuf> {
        let option = match name {
            "CACERT" => &self.cacert,
            "CERT" => &self.cert,
            _ => &self.key,
        };
        option
            .clone()
            .or_else(|| variables::text(name).filter(|_| !self.is_alone).map(PathBuf::from))
    }

    fn flag(&self, name: &str, option: Option<bool>, default: bool) -> bool {
        option.or_else(|| variables::switch(name).filter(|_| !self.is_alone)).unwrap_or(default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_secured_by_its_scheme_or_by_the_files_that_are_named() {
        let plain = Tls::default();
        assert!(plain.secures("https://a:1"));
        assert!(!plain.secures("http://a:1") && !plain.secures("a:1"));
        let files = Tls { cacert: Some(PathBuf::from("ca.pem")), ..Tls::default() };
        assert!(files.secures("a:1") && !files.secures("http://a:1"));
        assert!(Tls { insecure_transport: Some(false), ..Tls::default() }.secures("a:1"));
        let half = Tls { cert: Some(PathBuf::from("a.pem")), ..Tls::default() };
        assert!(half.dialer().expect_err("the key is missing").contains("go together"));
    }
}

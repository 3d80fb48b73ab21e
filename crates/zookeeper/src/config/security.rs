//! The settings of authentication and TLS.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use jangada_ops::joining::SECRET_BYTES_MIN;
use jangada_tls::{AcceptorSettings, KeyPair, Passwords, Protocol, TlsVersion};

use super::ConfigError;
use super::properties::{self, Properties, invalid};
use crate::service::Authentication;

/// TLS for clients (`ssl.*`) or between servers (`ssl.quorum.*`).
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) acceptor: AcceptorSettings,
    /// Whether a server's certificate must be for its host.
    pub(crate) checks_hosts: bool,
}

/// The secret by which the servers prove to each other who they are. It is empty if there is none.
#[derive(Clone, Default)]
pub(crate) struct Secret(pub(crate) Vec<u8>);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// Reads the servers' secret from `jangada.secretFile`, or else from the passwords that ZooKeeper's
/// servers demand of each other. `login_file` is the text of the JAAS file.
pub(super) fn secret(
    properties: &mut Properties,
    login_file: Option<&str>,
    warnings: &mut Vec<String>,
) -> Result<Secret, ConfigError> {
    const FILE: &str = "jangada.secretFile";
    const SASL: &str = "quorum.auth.enableSasl";
    let has_sasl = properties.switch(SASL, false)?;
    let section = properties.text("quorum.auth.server.saslLoginContext");
    let section = section.unwrap_or_else(|| "QuorumServer".to_owned());
    // These say how ZooKeeper turns SASL on in steps. Here a secret is always required.
    let mut is_required = false;
    for name in ["quorum.auth.serverRequireSasl", "quorum.auth.learnerRequireSasl"] {
        is_required |= properties.switch(name, false)?;
    }
    // Every server knows all users here, and Kerberos is refused by its section.
    properties.text("quorum.auth.learner.saslLoginContext");
    properties.all("quorum.auth.kerberos.");

    if let Some(path) = properties.text(FILE) {
        // Every server must derive the same secret, whatever its release, so this is no text file.
        let bytes = properties::read_bytes(Path::new(&path))?;
        let secret = String::from_utf8_lossy(&bytes).trim().as_bytes().to_vec();
        if secret.len() < SECRET_BYTES_MIN {
            return Err(invalid(FILE, "it is too short; 'openssl rand -hex 32' prints a secret"));
        }
        return Ok(Secret(secret));
    }
    if is_required && !has_sasl {
        return Err(invalid(SASL, "the servers are to require SASL, so set it to true"));
    }
    if !has_sasl {
        return Ok(Secret::default());
    }

    // Each server may log in as a user of its own, but all servers accept the same users.
    let users = login_file.map(|text| sasl_passwords(text, &section)).transpose()?.flatten();
    let Some(users) = users.filter(|users| users.values().any(|own| !own.is_empty())) else {
        let problem = format!(
            "name a JAAS file in java.security.auth.login.config that has options \
             user_NAME=\"PASSWORD\" in its section {section}, or set {FILE}"
        );
        return Err(invalid(SASL, problem));
    };
    if users.values().map(String::len).sum::<usize>() < SECRET_BYTES_MIN {
        warnings.push(format!("the passwords in {section} are easy to guess; set {FILE}"));
    }
    Ok(Secret(serde_json::to_vec(&users).expect("the keys are text")))
}

/// Removes the TLS settings that begin with `prefix`, and returns them if TLS `is_needed`.
/// Otherwise the result is `None`.
pub(super) fn tls(
    properties: &mut Properties,
    prefix: &str,
    is_needed: bool,
    warnings: &mut Vec<String>,
) -> Result<Option<Tls>, ConfigError> {
    let name = |name: &str| format!("{prefix}.{name}");
    let (own, own_password) = store(properties, &name("keyStore"))?;
    let (trusted, trusted_password) = store(properties, &name("trustStore"))?;
    let client_auth = properties.text(&name("clientAuth")).unwrap_or_default().to_ascii_lowercase();
    let checks_hosts = properties.switch(&name("hostnameVerification"), true)?;
    let checks_origin = properties.switch(&name("clientHostnameVerification"), prefix != "ssl")?;
    let suites = properties.list(&name("ciphersuites"));
    let versions = properties.list(&name("enabledProtocols"));
    // The first only names Java's implementation, since the versions are those above. The others
    // cannot weaken a check: handshakes have a fixed limit, and no name is looked up in reverse for
    // a server's certificate.
    for unused in ["protocol", "handshakeDetectionTimeoutMillis", "allowReverseDnsLookup"] {
        properties.text(&name(unused));
    }
    if !is_needed {
        let is_asked_for = own.is_some() || trusted.is_some() || client_auth == "need";
        return if is_asked_for { unenforced(prefix, warnings).map(|()| None) } else { Ok(None) };
    }

    let own = own.ok_or_else(|| invalid(&name("keyStore.location"), "TLS needs it"))?;
    // Members always verify one another, so only the client port can do without a trust store.
    let exception = if prefix == "ssl" { ", unless ssl.clientAuth=none" } else { "" };
    let needs_trust = || invalid(&name("trustStore.location"), format!("TLS needs it{exception}"));
    let trusted = match &*client_auth {
        "none" if prefix == "ssl" => None,
        "" | "need" | "want" | "none" => Some(trusted.ok_or_else(needs_trust)?),
        _ => return Err(invalid(&name("clientAuth"), "write need, want or none")),
    };
    let only = |version, other: &str| {
        (!versions.is_empty() && !versions.iter().any(|enabled| enabled == other))
            .then_some(version)
    };
    let oldest = only(TlsVersion::Tls13, "TLSv1.2");
    let newest = only(TlsVersion::Tls12, "TLSv1.3");
    // Lists written for Java often name suites without forward secrecy, which Jangada does not
    // offer. Skip those, unless the list has no others.
    let is_known =
        |suite: &&String| jangada_tls::CIPHER_SUITES.iter().any(|(name, _)| name == suite);
    let known: Vec<String> = suites.iter().filter(is_known).cloned().collect();
    let protocol = Protocol::new(if known.is_empty() { &suites } else { &known }, oldest, newest);
    let acceptor = AcceptorSettings {
        own: KeyPair { certificate: own.clone(), key: own },
        trusted,
        admits_anonymous: matches!(&*client_auth, "want" | "none"),
        passwords: Passwords { own: own_password, trusted: trusted_password },
        revoked: None,
        common_names: Vec::new(),
        host_names: Vec::new(),
        check_origin: checks_hosts && checks_origin,
        protocol: protocol.map_err(|error| invalid(&name("ciphersuites"), error))?,
        alpn_protocols: Vec::new(),
    };
    Ok(Some(Tls { acceptor, checks_hosts }))
}

/// Reports settings of TLS that no port uses. Servers get their own key stores one at a time,
/// before `sslQuorum` is switched on, so those are only worth a warning.
fn unenforced(prefix: &str, warnings: &mut Vec<String>) -> Result<(), ConfigError> {
    if prefix == "ssl" {
        let problem = "no port uses TLS, so clients would be served in plain text; set \
                       secureClientPort, or remove the settings ssl.*";
        return Err(invalid("ssl.*", problem));
    }
    warnings.push(format!("the servers talk in plain text in spite of {prefix}.*; set sslQuorum"));
    Ok(())
}

/// Returns the path and the password of a key store or a trust store. The setting `type` is only
/// checked, because the type is recognised from the file's content.
fn store(
    properties: &mut Properties,
    prefix: &str,
) -> Result<(Option<PathBuf>, String), ConfigError> {
    let mut take = |name: &str| properties.text(&format!("{prefix}.{name}"));
    let path = take("location").map(PathBuf::from);
    let mut password = take("password").unwrap_or_default();
    if let Some(file) = take("passwordPath") {
        password = properties::read(Path::new(&file))?.trim_end_matches(['\r', '\n']).to_owned();
    }
    if take("type").is_some_and(|kind| kind.eq_ignore_ascii_case("BCFKS")) {
        return Err(invalid(&format!("{prefix}.type"), "convert the store to PKCS12, JKS or PEM"));
    }
    Ok((path, password))
}

/// Reads the settings for the schemes `digest`, `sasl` and `x509`, including their super users, and
/// which schemes a client is required to use. `login_file` is the text of the JAAS file.
pub(super) fn authentication(
    properties: &mut Properties,
    login_file: Option<&str>,
) -> Result<Authentication, ConfigError> {
    let has_digest = properties.switch("DigestAuthenticationProvider.enabled", true)?;
    let name = "DigestAuthenticationProvider.digestAlg";
    let algorithm = match properties
        .text(name)
        .map(|text| text.to_ascii_uppercase().replace('-', ""))
        .as_deref()
    {
        None | Some("SHA1") => &ring::digest::SHA1_FOR_LEGACY_USE_ONLY,
        Some("SHA256") => &ring::digest::SHA256,
        Some("SHA384") => &ring::digest::SHA384,
        Some("SHA512") => &ring::digest::SHA512,
        Some(_) => {
            return Err(invalid(name, "only SHA1, SHA-256, SHA-384 and SHA-512 are supported"));
        }
    };

    let section = properties.text("sasl.serverconfig").unwrap_or_else(|| "Server".to_owned());
    let mut sasl_passwords =
        login_file.map(|text| sasl_passwords(text, &section)).transpose()?.flatten();
    if let Some(password) = properties.text("SASLAuthenticationProvider.superPassword")
        && let Some(own) = sasl_passwords.as_mut().and_then(|passwords| passwords.get_mut("super"))
    {
        *own = password;
    }

    let schemes = properties.text("enforce.auth.schemes").unwrap_or_default();
    let mut required_schemes: Vec<String> =
        schemes.split(',').map(|scheme| scheme.trim().to_owned()).collect();
    if !schemes.is_empty() && !properties.has("enforce.auth.enabled") {
        let problem = "it has no effect by itself; set enforce.auth.enabled to true, or to false";
        return Err(invalid("enforce.auth.schemes", problem));
    }
    if !properties.switch("enforce.auth.enabled", false)? {
        required_schemes.clear();
    } else if !required_schemes
        .iter()
        .all(|scheme| ["digest", "ip", "sasl", "x509"].contains(&&**scheme))
    {
        return Err(invalid("enforce.auth.schemes", "list some of digest, ip, sasl and x509"));
    }
    let has_decided = properties.has("sessionRequireClientSASLAuth");
    if properties.switch("sessionRequireClientSASLAuth", false)? {
        required_schemes = vec!["sasl".to_owned()];
    }
    // Many guides and Bitnami's image set this, which no release of ZooKeeper has ever had.
    let seems_required = properties.text("requireClientAuthScheme").is_some();
    if seems_required && required_schemes.is_empty() && !has_decided {
        let problem = "it protects nothing, as in ZooKeeper; set sessionRequireClientSASLAuth to \
                       true, or to false to go on serving anonymous clients";
        return Err(invalid("requireClientAuthScheme", problem));
    }
    if required_schemes == ["sasl"] && sasl_passwords.as_ref().is_none_or(BTreeMap::is_empty) {
        let problem = format!(
            "clients must use SASL, but there are no users; name a JAAS file that has options \
             user_NAME=\"PASSWORD\" in its section {section}"
        );
        return Err(invalid("java.security.auth.login.config", problem));
    }
    Ok(Authentication {
        digest_algorithm: has_digest.then_some(algorithm),
        super_digest: properties.text("DigestAuthenticationProvider.superDigest"),
        super_subject: properties.text("X509AuthenticationProvider.superUser"),
        super_sasl_users: properties.all("superUser").into_iter().map(|(_, user)| user).collect(),
        sasl_passwords,
        allows_failed_sasl: properties.switch("allowSaslFailedClients", false)?,
        required_schemes,
    })
}

/// Returns each user's password from the options `user_NAME="PASSWORD"` in one section of a JAAS
/// file; `None` if the file lacks that section. Fails if the section uses Kerberos.
fn sasl_passwords(
    text: &str,
    section: &str,
) -> Result<Option<BTreeMap<String, String>>, ConfigError> {
    let tokens = jaas_tokens(text);
    let Some(begin) = tokens.windows(2).position(|pair| pair == [section, "{"]) else {
        return Ok(None);
    };
    let own = &tokens[begin + 2..];
    let own = &own[..own.iter().position(|token| token == "}").unwrap_or(own.len())];
    if own.iter().any(|token| token.ends_with("Krb5LoginModule")) {
        return Err(ConfigError::Unsupported {
            name: "java.security.auth.login.config".to_owned(),
            feature: "Kerberos",
            remedy: "use DigestLoginModule or certificates",
        });
    }
    let user = |option: &[String]| {
        let name = option[0].strip_prefix("user_").filter(|_| option[1] == "=")?;
        Some((name.to_owned(), option[2].strip_prefix('"').unwrap_or(&option[2]).to_owned()))
    };
    Ok(Some(own.windows(3).filter_map(user).collect()))
}

/// Splits a JAAS file into words, punctuation and strings, and drops its comments. A string keeps
/// its opening quote, so that a password such as `"}"` is never mistaken for punctuation.
fn jaas_tokens(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let after = |end: &str| rest[2..].split_once(end).map_or("", |(_, rest)| rest);
        rest = match first {
            '/' if rest.starts_with("//") => after("\n"),
            '/' if rest.starts_with("/*") => after("*/"),
            '"' => {
                let mut token = String::from(first);
                let mut letters = rest[1..].chars();
                while let Some(letter) = letters.next().filter(|letter| *letter != '"') {
                    token.extend(if letter == '\\' { letters.next() } else { Some(letter) });
                }
                tokens.push(token);
                letters.as_str()
            }
            _ => {
                let end =
                    rest.find(|letter: char| letter.is_whitespace() || "{}=;\"".contains(letter));
                let (token, rest) = rest.split_at(end.unwrap_or(rest.len()).max(first.len_utf8()));
                tokens.push(token.to_owned());
                rest
            }
        }
        .trim_start();
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_of_the_named_section_count() {
        let text = r#"
            Client { DigestLoginModule required user_eve="1"; };
            /* Server { user_old="2" } */
            Server { // user_gone="3"
                org.apache.zookeeper.server.auth.DigestLoginModule required
                user_ann="}" user_bob = "a\"b//";
            };
            Other { com.sun.security.auth.module.Krb5LoginModule required; };"#;
        let users =
            sasl_passwords(text, "Server").expect("it has no Kerberos").expect("it is there");
        let expected = [("ann", "}"), ("bob", "a\"b//")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(users, expected.into());
        assert!(sasl_passwords(text, "Missing").expect("it is not read").is_none());
        assert!(
            sasl_passwords(text, "Other").expect_err("Kerberos").to_string().contains("Kerberos")
        );
    }
}

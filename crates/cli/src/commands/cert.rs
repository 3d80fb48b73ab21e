//! `cert`: creates certificate authorities, and certificates for members and clients.

use std::io::Write;

use jangada_tls::{Authorities, Issued, TlsError};
use serde_json::json;

use crate::arguments::{self, Cert, CertCommand, Format};
use crate::failure::Failure;
use crate::output;

/// The default validities are those of kubeadm, whose users renew once a year.
pub(super) const CA_DAYS: u16 = 3650;
pub(super) const LEAF_DAYS: u16 = 365;

/// Writes the files and prints their paths.
pub(crate) fn run(options: &arguments::Client, cert: &Cert) -> Result<(), Failure> {
    let authorities = |days| Authorities {
        directory: cert.dir.clone(),
        days: cert.days.unwrap_or(days),
        renew: cert.renew,
    };
    let issued = match &cert.command {
        CertCommand::Ca => authorities(CA_DAYS).create(),
        CertCommand::Member { name, hosts } => authorities(LEAF_DAYS).member(name, hosts),
        CertCommand::Client { name } => authorities(LEAF_DAYS).client(name),
    };
    let issued = issued.map_err(|error| match error {
        TlsError::Setting(description) => Failure::Usage(description),
        error => Failure::Failed(error.to_string()),
    })?;
    let rows = issued.into_iter().map(|Issued { files, expires }| {
        [files.certificate.display().to_string(), files.key.display().to_string(), expires]
    });
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            for [certificate, key, expires] in rows {
                writeln!(output::stdout(), "{certificate} (key {key}) expires on {expires}")?;
            }
        }
        Format::Table => {
            let rows: Vec<_> = rows.map(Vec::from).collect();
            output::print_table(&["certificate", "key", "expires"], &rows)?;
        }
        Format::Json => {
            let rows = rows.map(|[certificate, key, expires]| {
                json!({"certificate": certificate, "key": key, "expires": expires})
            });
            output::print_json(&rows.collect())?;
        }
    }
    Ok(())
}

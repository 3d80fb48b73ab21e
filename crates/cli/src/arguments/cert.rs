//! Options of `cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada cert ca
  jangada cert member m1 --hosts m1.example.com,10.0.0.1
  jangada cert client root
  jangada cert client root --renew --days 30

Members and clients never need ca-key.pem and peer-ca-key.pem. Keep them safe.")]
pub(crate) struct Cert {
    /// Directory for all certificates and keys
    #[arg(long, global = true, default_value = "certs")]
    pub(crate) dir: PathBuf,
    /// Days for which a certificate is valid [default: 365, or 3650 for a CA]
    #[arg(long, global = true, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) days: Option<u16>,
    /// Replace existing certificates, and keep their private keys
    #[arg(long, global = true)]
    pub(crate) renew: bool,
    #[command(subcommand)]
    pub(crate) command: CertCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CertCommand {
    /// Create two certificate authorities: for clients and for peers.
    Ca,
    /// Issue a member's server certificate and peer certificate.
    #[command(after_help = "\
Example:
  jangada cert member m1 --hosts m1.example.com,10.0.0.1
  jangada server --name m1 ... \\
    --cert-file certs/m1-server.pem --key-file certs/m1-server-key.pem \\
    --trusted-ca-file certs/ca.pem --client-cert-auth \\
    --peer-cert-file certs/m1-peer.pem --peer-key-file certs/m1-peer-key.pem \\
    --peer-trusted-ca-file certs/peer-ca.pem --peer-client-cert-auth

The server certificate is also valid for localhost, 127.0.0.1 and ::1.")]
    Member {
        /// The member's name
        name: String,
        /// DNS names and IP addresses in the member's URLs, separated by commas
        #[arg(long, required = true, value_delimiter = ',', value_name = "LIST")]
        hosts: Vec<String>,
    },
    /// Issue a client certificate.
    #[command(after_help = "\
Example:
  jangada cert client root
  jangada status --cacert certs/ca.pem \\
    --cert certs/root-client.pem --key certs/root-client-key.pem")]
    Client {
        /// The user as which the client acts if authentication is enabled
        name: String,
    },
}

//! `--admin-dir`: a directory of `jangada setup` with the endpoints and the certificate of a
//! client.

use std::path::{Path, PathBuf};

use super::{Client, variables};
use crate::failure::Failure;

/// The variable that stands for `--admin-dir`.
const VARIABLE: &str = "JANGADA_ADMIN_DIR";

/// The members' client URLs, one on each line.
pub(crate) const ENDPOINTS: &str = "endpoints";

/// The CA certificates, the client's certificate and its key.
pub(crate) const TLS_FILES: [&str; 3] = ["ca.pem", "client.pem", "client-key.pem"];

/// The servers' secret, which `init` needs. Only the administrator's directory has it.
pub(crate) const SECRET: &str = "cluster-secret";

impl Client {
    /// The directory that the flag or the variable names.
    pub(crate) fn admin_dir(&self) -> Option<PathBuf> {
        let variable = || std::env::var_os(VARIABLE).filter(|path| !path.is_empty());
        self.admin_dir.clone().or_else(|| variable().map(PathBuf::from))
    }

    /// Takes what no option has named from that directory. A flag outranks a variable, and
    /// otherwise the setting for one thing outranks the directory.
    pub(crate) fn read_admin_dir(&mut self) -> Result<(), Failure> {
        let Some(directory) = self.admin_dir() else { return Ok(()) };
        let outranks_variables = self.admin_dir.is_some();
        let endpoints = read_endpoints(&directory)?;
        if self.endpoints.is_empty()
            && (outranks_variables || variables::text("ENDPOINTS").is_none())
        {
            self.endpoints = endpoints;
        }
        self.tls.fill_in(TLS_FILES.map(|name| directory.join(name)), outranks_variables);
        Ok(())
    }
}

fn read_endpoints(directory: &Path) -> Result<Vec<String>, Failure> {
    let path = directory.join(ENDPOINTS);
    let problem = match jangada_text::read(&path) {
        Ok(text) if text.trim().is_empty() => "is empty".to_owned(),
        Ok(text) => return Ok(text.split_whitespace().map(str::to_owned).collect()),
        Err(error) => format!("cannot be read ({error})"),
    };
    Err(Failure::Usage(format!(
        "{} {problem}; --admin-dir and {VARIABLE} name the directory 'admin' of 'jangada setup', \
         or a client's",
        path.display()
    )))
}

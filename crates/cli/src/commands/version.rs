//! `version`: prints the output of the server's `--version`, or the same as JSON.

use std::ffi::OsString;
use std::io::Write;

use jangada_server::config::Invocation;
use serde_json::{Map, Value};

use crate::arguments::{self, Format};
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(options: &arguments::Client) -> Result<(), Failure> {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let Invocation::Print(text) = Invocation::parse([OsString::from("--version")], variables)?
    else {
        unreachable!("--version is printed")
    };
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => Ok(output::print_json(&Value::Object(fields(&text)))?),
        Format::Table => {
            let rows: Vec<_> = text.lines().filter_map(|line| line.split_once(": ")).collect();
            let rows: Vec<_> =
                rows.into_iter().map(|(name, value)| vec![name.into(), value.into()]).collect();
            Ok(output::print_table(&["what", "version"], &rows)?)
        }
        Format::Simple => Ok(output::stdout().write_all(text.as_bytes())?),
    }
}

/// Converts lines like `Jangada Version: 1.2.3` to fields like `jangada_version`.
fn fields(text: &str) -> Map<String, Value> {
    let lines = text.lines().filter_map(|line| line.split_once(": "));
    let key = |name: &str| name.to_lowercase().replace([' ', '/'], "_");
    lines.map(|(name, value)| (key(name), Value::from(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_becomes_a_field() {
        let fields = fields("etcd Version: 3.6.0\nOS/Arch: linux/x86_64\n");
        let expected = serde_json::json!({"etcd_version": "3.6.0", "os_arch": "linux/x86_64"});
        assert_eq!(Value::Object(fields), expected);
    }
}

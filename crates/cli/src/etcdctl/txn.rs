//! `txn`, and the reading of input lines, which `watch -i` shares.

use std::ffi::OsString;
use std::io::{self, BufRead, Read, Write};

use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::exit::{Exit, INVALID_INPUT};
use super::kv;
use super::print::Report;
use super::session::Session;
use super::syntax::{self, Command, Flag, Line};
use crate::commands::kv::VALUE_BYTES_MAX;
use crate::commands::txn_text::parse_compare;
use crate::output;
use crate::words;

pub(super) const TXN: Command =
    Command::new("txn", "", "Run a transaction from standard input", run)
        .with_flags(&[Flag::switch("interactive", "prompt for each part").short('i')]);

/// What a line of a branch may be.
static OPERATIONS: Command = Command::group("txn", "", &[kv::PUT, kv::GET, kv::DEL]);

fn run(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("txn command does not accept argument")?;
    let session = Session::open_patient(line)?;
    let prompt = |text: &str| {
        if line.is_on("interactive") { writeln!(output::stdout(), "{text}") } else { Ok(()) }
    };
    prompt("compares:")?;
    let compare = read_part(compare)?;
    prompt("success requests (get, put, del):")?;
    let success = read_part(operation)?;
    prompt("failure requests (get, put, del):")?;
    let failure = read_part(operation)?;
    let request = pb::TxnRequest { compare, success, failure };
    session.print(&Report::Txn(&session.call(Method::Txn, request)?))
}

/// Reads lines up to an empty one. Input that ends before it may have been cut short, and fails.
fn read_part<T>(parse: fn(&[u8]) -> Result<T, Exit>) -> Result<Vec<T>, Exit> {
    let mut items = Vec::new();
    loop {
        let text = read_line().map_err(|problem| Exit::new(INVALID_INPUT, problem))?;
        match text.trim_ascii() {
            [] => return Ok(items),
            text => items.push(parse(text)?),
        }
    }
}

/// The next complete line of standard input, without its line feed.
pub(super) fn read_line() -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    let read = io::stdin().lock().take(VALUE_BYTES_MAX).read_until(b'\n', &mut text);
    read.map_err(|error| error.to_string())?;
    if text.pop() == Some(b'\n') { Ok(text) } else { Err("EOF".to_owned()) }
}

fn compare(text: &[u8]) -> Result<pb::Compare, Exit> {
    let text = str::from_utf8(text).map_err(|_| r"it is not UTF-8; write bytes as \xff".to_owned());
    text.and_then(parse_compare)
        .map_err(|problem| Exit::new(INVALID_INPUT, format!("malformed comparison: {problem}")))
}

fn operation(text: &[u8]) -> Result<pb::RequestOp, Exit> {
    let invalid = |what| {
        Exit::new(INVALID_INPUT, format!("invalid txn {what}: {}", String::from_utf8_lossy(text)))
    };
    let words = words_of(text)?;
    if words.len() < 2 {
        return Err(invalid("compare request"));
    }
    let (path, words) = syntax::find(&OPERATIONS, words);
    let line = Line::parse(&path, words).map_err(|_| invalid("request"))?;
    let request = match line.command().name {
        // Standard input holds the transaction, so it cannot give the value.
        "put" => Request::RequestPut(kv::put_request(&line, io::empty())?),
        "get" => Request::RequestRange(kv::range_request(&line)?),
        "del" => Request::RequestDeleteRange(kv::delete_request(&line)?),
        _ => return Err(invalid("request")),
    };
    line.refuse_surplus_operands()?;
    Ok(pb::RequestOp { request: Some(request) })
}

pub(super) fn words_of(text: &[u8]) -> Result<Vec<OsString>, Exit> {
    words::split(text).map_err(|problem| Exit::new(INVALID_INPUT, problem))
}

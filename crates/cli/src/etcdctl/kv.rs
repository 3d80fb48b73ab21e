//! `put`, `get`, `del` and `compaction`.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};
use tonic::Request;

use super::exit::{BAD_FEATURE, Exit};
use super::print::{Format, JsonPages, Report};
use super::session::Session;
use super::syntax::{Command, Flag, Kind, Line};
use crate::client::Client;
use crate::client::pages;
use crate::commands::kv::{VALUE_BYTES_MAX, bytes_of, range};
use crate::go;
use crate::output;

pub(super) const PREFIX: Flag = Flag::switch("prefix", "all keys with this prefix");
pub(super) const FROM_KEY: Flag = Flag::switch("from-key", "this key and all after it");
pub(super) const PREV_KV: Flag = Flag::switch("prev-kv", "also print the previous values");
pub(super) const CONSISTENCY: Flag =
    Flag::new("consistency", Kind::Text, "l for linearizable, or s for serializable").or("l");

pub(super) const PUT: Command =
    Command::new("put", "<key> [value]", "Write a key; standard input may give the value", put)
        .with_flags(&[
            Flag::switch("ignore-lease", "keep the lease"),
            Flag::switch("ignore-value", "keep the value"),
            Flag::new("lease", Kind::Text, "hexadecimal ID of the lease to attach").or("0"),
            PREV_KV,
        ]);

pub(super) const GET: Command = Command::new("get", "<key> [range_end]", "Read keys", get)
    .with_flags(&[
        CONSISTENCY,
        Flag::switch("count-only", "only the number of keys; needs -w fields"),
        FROM_KEY,
        Flag::switch("keys-only", "leave out the values"),
        Flag::new("limit", Kind::Int, "maximum number of keys; 0 for no limit"),
        Flag::new("max-create-rev", Kind::Int, "created at this revision or before"),
        Flag::new("max-mod-rev", Kind::Int, "modified at this revision or before"),
        Flag::new("min-create-rev", Kind::Int, "created at this revision or later"),
        Flag::new("min-mod-rev", Kind::Int, "modified at this revision or later"),
        Flag::new("order", Kind::Text, "sort order: ASCEND or DESCEND"),
        PREFIX,
        Flag::switch("print-value-only", "leave out the keys; needs -w simple"),
        Flag::new("rev", Kind::Int, "revision to read at; 0 for the newest"),
        Flag::new("sort-by", Kind::Text, "field to sort by: CREATE, KEY, MODIFY, VALUE or VERSION"),
        Flag::switch("stream", "read with RangeStream"),
    ]);

pub(super) const DEL: Command =
    Command::new("del", "<key> [range_end]", "Delete keys and print their number", delete)
        .with_flags(&[
            FROM_KEY,
            PREFIX,
            PREV_KV,
            Flag::switch("range", "delete up to range_end without a pause"),
        ]);

pub(super) const COMPACTION: Command =
    Command::new("compaction", "<revision>", "Remove the history before a revision", compact)
        .with_flags(&[Flag::switch("physical", "wait until the history is removed")]);

/// The time to interrupt `del a b`, which may have been meant as a list of two keys.
const RANGE_DELETE_PAUSE: Duration = Duration::from_secs(2);

fn put(line: &Line) -> Result<(), Exit> {
    let request = put_request(line, io::stdin().lock())?;
    let session = Session::open(line)?;
    session.print(&Report::Put(&session.call(Method::Put, request)?))
}

pub(super) fn put_request(line: &Line, input: impl Read) -> Result<pb::PutRequest, Exit> {
    let no_value =
        || Exit::bad_arguments("put command needs 1 argument and input from stdin or 2 arguments");
    let key = line.operands.first().ok_or_else(no_value)?;
    let ignore_value = line.is_on("ignore-value");
    let value = match line.operands.get(1) {
        Some(_) if ignore_value => {
            let complaint = "put command needs only 1 argument when 'ignore-value' is set";
            return Err(Exit::bad_arguments(complaint));
        }
        Some(value) => bytes_of(value),
        None if ignore_value => Bytes::new(),
        None => {
            let mut value = Vec::new();
            let read = input.take(VALUE_BYTES_MAX).read_to_end(&mut value);
            read.ok().filter(|bytes| *bytes > 0).ok_or_else(no_value)?;
            value.into()
        }
    };
    let lease = go::parse_int(&line.text("lease"), 16).map_err(|problem| {
        Exit::bad_arguments(format!("bad lease ID ({problem}), expecting ID in Hex"))
    })?;
    Ok(pb::PutRequest {
        key: bytes_of(key),
        value,
        lease,
        prev_kv: line.is_on("prev-kv"),
        ignore_value,
        ignore_lease: line.is_on("ignore-lease"),
    })
}

fn get(line: &Line) -> Result<(), Exit> {
    let request = range_request(line)?;
    let session = Session::open(line)?;
    let (format, is_value_only) = (session.printer.format, line.is_on("print-value-only"));
    // As in etcdctl, flags that do not suit the format are reported after the request.
    let check_flags = || {
        if line.is_on("count-only") && format != Format::Fields {
            return Err(Exit::bad_arguments("--count-only is only for `--write-out=fields`"));
        }
        if is_value_only && format != Format::Simple {
            return Err(Exit::bad_arguments("print-value-only is only for `--write-out=simple`"));
        }
        Ok(())
    };
    let print = |response: &pb::RangeResponse| match is_value_only {
        true => session.print(&Report::Values(response)),
        false => session.print(&Report::Get(response)),
    };

    if line.is_on("stream") || !matches!(format, Format::Simple | Format::Json) {
        let response = match line.is_on("stream") {
            true => Client::block_on(range_stream(&session, request))?,
            false => session.call(Method::Range, request)?,
        };
        return check_flags().and_then(|()| print(&response));
    }

    let (reader, mut json) = (session.clone(), JsonPages::default());
    let call = move |request| reader.call(Method::Range, request);
    pages::print_each(request, call, |page| {
        check_flags()?;
        match format {
            Format::Json => Ok(json.print(&page)?),
            _ => print(&page.response),
        }
    })
}

/// Merges the messages of a stream into one response, as protobuf merges messages.
async fn range_stream(
    session: &Session,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Exit> {
    session.check_size(&request)?;
    let read = async |channel| {
        let requests = Request::new(stream::iter([request.clone()]));
        let mut messages = session.stream(channel, Method::RangeStream, requests).await?;
        let mut merged = pb::RangeResponse::default();
        while let Some(pb::RangeStreamResponse { range_response }) = messages.message().await? {
            let part = range_response.unwrap_or_default();
            merged.header = part.header.or(merged.header);
            merged.kvs.extend(part.kvs);
            merged.more |= part.more;
            merged.count = merged.count.max(part.count);
        }
        Ok(merged)
    };
    session.exchange(Method::RangeStream, read).await
}

pub(super) fn range_request(line: &Line) -> Result<pb::RangeRequest, Exit> {
    let (key, range_end) = keys_of(line)?;
    let (keys_only, count_only) = (line.is_on("keys-only"), line.is_on("count-only"));
    if keys_only && count_only {
        return Err(exclusive("keys-only", "count-only"));
    }
    let serializable = is_serializable(line)?;
    let bad = |what, flag| Exit::new(BAD_FEATURE, format!("bad sort {what} {}", line.text(flag)));
    let order = match line.text("order").to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad("order", "order")),
    };
    let target = match line.text("sort-by").to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad("target", "sort-by")),
    };
    // Keys come in this order anyway, and `RangeStream` takes no order.
    let is_natural = (target, order) == (SortTarget::Key, SortOrder::Ascend);
    let (min_create_revision, max_create_revision) = revision_bounds(line, "Create")?;
    let (min_mod_revision, max_mod_revision) = revision_bounds(line, "Mod")?;
    Ok(pb::RangeRequest {
        key,
        range_end,
        limit: line.int("limit"),
        revision: line.int("rev").max(0),
        sort_order: if is_natural { SortOrder::None } else { order }.into(),
        sort_target: target.into(),
        serializable,
        keys_only,
        count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    })
}

/// `--min-create-rev` and `--max-create-rev`, or the same for `Mod`. Zero means no bound.
fn revision_bounds(line: &Line, which: &str) -> Result<(i64, i64), Exit> {
    let bound = |side| line.int(&format!("{side}-{}-rev", which.to_lowercase())).max(0);
    let (min, max) = (bound("min"), bound("max"));
    if max > 0 && min > max {
        let message = format!("getMin{which}Rev(={min}) > getMax{which}Rev(={max})");
        return Err(Exit::new(BAD_FEATURE, message));
    }
    Ok((min, max))
}

pub(super) fn is_serializable(line: &Line) -> Result<bool, Exit> {
    match line.text("consistency").as_str() {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Exit::new(BAD_FEATURE, format!("unknown consistency flag {other:?}"))),
    }
}

fn delete(line: &Line) -> Result<(), Exit> {
    let request = delete_request(line)?;
    let session = Session::open(line)?;
    session.print(&Report::Delete(&session.call(Method::DeleteRange, request)?))
}

pub(super) fn delete_request(line: &Line) -> Result<pb::DeleteRangeRequest, Exit> {
    if line.operands.len() > 2 {
        return Err(needs_a_key(line));
    }
    let (key, range_end) = keys_of(line)?;
    if let [first, end] = &line.operands[..]
        && !line.is_on("range")
    {
        let (first, end) = (go::quote(first.as_bytes()), go::quote(end.as_bytes()));
        tell!(
            "Warning: Keys between {first} and {end} will be deleted. Please interrupt the command \
             within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay."
        );
        std::thread::sleep(RANGE_DELETE_PAUSE);
    }
    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: line.is_on("prev-kv") })
}

/// The key and the range end of `get` and `del`.
fn keys_of(line: &Line) -> Result<(Bytes, Bytes), Exit> {
    let key = line.operands.first().ok_or_else(|| needs_a_key(line))?;
    let range_end = line.operands.get(1).map(OsStr::new);
    let (prefix, from_key) = (line.is_on("prefix"), line.is_on("from-key"));
    if prefix && from_key {
        return Err(exclusive("prefix", "from-key"));
    }
    if range_end.is_some() && (prefix || from_key) {
        return Err(Exit::bad_arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        ));
    }
    Ok(range(key, range_end, prefix, from_key)?)
}

fn needs_a_key(line: &Line) -> Exit {
    Exit::bad_arguments(format!(
        "{} command needs one argument as key and an optional argument as range_end",
        line.command().name
    ))
}

pub(super) fn exclusive(one: &str, other: &str) -> Exit {
    Exit::bad_arguments(format!(
        "`--{one}` and `--{other}` cannot be set at the same time, choose one"
    ))
}

fn compact(line: &Line) -> Result<(), Exit> {
    let [revision] = line.exactly("compaction command needs 1 argument")?;
    let revision = go::parse_int(&revision, 10).map_err(Exit::error)?;
    let request = pb::CompactionRequest { revision, physical: line.is_on("physical") };
    let _: pb::CompactionResponse = Session::open(line)?.call(Method::Compact, request)?;
    Ok(writeln!(output::stdout(), "compacted revision {revision}")?)
}

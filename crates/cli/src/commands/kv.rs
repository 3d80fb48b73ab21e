//! `put`, `get`, `del` and `compact`.

use std::ffi::OsStr;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use jangada_etcd::proto::etcdserverpb::kv_client::KvClient;
use jangada_etcd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use jangada_etcd::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse,
};
use jangada_etcd::proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use crate::arguments::{self, Compact, Consistency, Del, Format, Get, Order, Put, SortBy};
use crate::client::pages::{self, Page};
use crate::client::{Channel, Client};
use crate::failure::Failure;
use crate::output::{self, KEY_HEADING};

/// The most bytes that are read from standard input for a value. This is above any server's limit.
pub(crate) const VALUE_BYTES_MAX: u64 = 1 << 30;

/// A table needs the widths of all its rows, so a longer list is printed as several tables.
const TABLE_ROWS_MAX: usize = 1000;

/// A client of the KV service without a limit for responses.
pub(crate) fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

pub(crate) fn put(options: &arguments::Client, put: &Put) -> Result<(), Failure> {
    let request = put_request(put, &mut io::stdin().lock())?;
    let client = Client::new(options);
    let response =
        Client::block_on(client.write(async |channel| {
            Ok(kv_client(channel).put(request.clone()).await?.into_inner())
        }))?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => print_put(&mut output::stdout(), &response)?,
        Format::Json => output::print_json(&put_json(&response))?,
        Format::Table => {
            let rows: Vec<_> = response.prev_kv.iter().map(output::key_row).collect();
            output::print_table(KEY_HEADING, &rows)?;
        }
    }
    Ok(())
}

pub(crate) fn get(options: &arguments::Client, get: &Get) -> Result<(), Failure> {
    let range = range_request(get)?;
    let mut client = Client::new(options);
    let request = |request: RangeRequest| {
        client.renew_deadline();
        Client::block_on(client.read(async |channel| {
            Ok(kv_client(channel).range(request.clone()).await?.into_inner())
        }))
    };
    let mut out = BufWriter::new(output::stdout());
    let mut rows = Vec::new();
    pages::print_each(range, request, |page| {
        let response = &page.response;
        match options.output.unwrap_or(Format::Simple) {
            Format::Simple => print_range(&mut out, get, response)?,
            Format::Json => print_json_page(&mut out, &page)?,
            Format::Table if get.count_only => rows.push(vec![response.count.to_string()]),
            Format::Table => {
                for kv in &response.kvs {
                    if rows.len() == TABLE_ROWS_MAX {
                        output::print_table(KEY_HEADING, &std::mem::take(&mut rows))?;
                    }
                    rows.push(output::key_row(kv));
                }
            }
        }
        Ok(out.flush()?)
    })?;
    if options.output == Some(Format::Table) {
        output::print_table(if get.count_only { &["count"] } else { KEY_HEADING }, &rows)?;
    }
    Ok(())
}

/// Prints a page's part of what [`range_json`] returns for the whole response.
fn print_json_page(out: &mut impl Write, page: &Page) -> io::Result<()> {
    let &Page { response: ref page, is_first, is_last } = page;
    if is_first {
        let header = output::header_json(page.header);
        write!(out, r#"{{"count":{},"header":{header},"kvs":["#, page.count)?;
    }
    for (place, kv) in page.kvs.iter().enumerate() {
        out.write_all(if is_first && place == 0 { b"" } else { b"," })?;
        serde_json::to_writer(&mut *out, &output::key_value_json(kv))?;
    }
    match (is_last, page.more) {
        (false, _) => Ok(()),
        (true, false) => writeln!(out, "]}}"),
        (true, true) => writeln!(out, r#"],"more":true}}"#),
    }
}

pub(crate) fn delete(options: &arguments::Client, delete: &Del) -> Result<(), Failure> {
    let request = delete_request(delete)?;
    let client = Client::new(options);
    let response = Client::block_on(client.write(async |channel| {
        Ok(kv_client(channel).delete_range(request.clone()).await?.into_inner())
    }))?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => print_delete(&mut output::stdout(), &response)?,
        Format::Json => output::print_json(&delete_json(&response))?,
        Format::Table => {
            output::print_table(&["deleted"], &[vec![response.deleted.to_string()]])?;
            if !response.prev_kvs.is_empty() {
                let rows: Vec<_> = response.prev_kvs.iter().map(output::key_row).collect();
                output::print_table(KEY_HEADING, &rows)?;
            }
        }
    }
    Ok(())
}

pub(crate) fn compact(options: &arguments::Client, compact: &Compact) -> Result<(), Failure> {
    let request = CompactionRequest { revision: compact.revision, physical: compact.physical };
    let client = Client::new(options);
    let response = Client::block_on(
        client.write(async |channel| Ok(kv_client(channel).compact(request).await?.into_inner())),
    )?;
    match options.output {
        Some(Format::Json) => {
            output::print_json(&json!({"header": output::header_json(response.header)}))?;
        }
        _ => writeln!(output::stdout(), "compacted revision {}", compact.revision)?,
    }
    Ok(())
}

pub(crate) fn bytes_of(text: &OsStr) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn put_request(put: &Put, input: &mut impl Read) -> Result<PutRequest, Failure> {
    let value = match &put.value {
        Some(_) if put.ignore_value => {
            let description = "a value and --ignore-value exclude each other; leave one out";
            return Err(Failure::Usage(description.to_owned()));
        }
        Some(value) => bytes_of(value),
        None if put.ignore_value => Bytes::new(),
        None => {
            let mut value = Vec::new();
            input.take(VALUE_BYTES_MAX).read_to_end(&mut value).map_err(|error| {
                Failure::Failed(format!("the value cannot be read from the input: {error}"))
            })?;
            // `put KEY $VALUE` with an unset variable must not empty the key.
            if value.is_empty() {
                let description = "there is no value: give it after the key or on standard input, \
                                   or write '' for an empty value";
                return Err(Failure::Usage(description.to_owned()));
            }
            Bytes::from(value)
        }
    };
    Ok(PutRequest {
        key: bytes_of(&put.key),
        value,
        lease: put.lease.unwrap_or(0),
        prev_kv: put.prev_kv,
        ignore_value: put.ignore_value,
        ignore_lease: put.ignore_lease,
    })
}

pub(crate) fn range_request(get: &Get) -> Result<RangeRequest, Failure> {
    let (key, range_end) = range(&get.key, get.range_end.as_deref(), get.prefix, get.from_key)?;
    if get.keys_only && (get.count_only || get.print_value_only) {
        let description = "--keys-only excludes --count-only and --print-value-only; leave one out";
        return Err(Failure::Usage(description.to_owned()));
    }
    let order = match (get.order, get.sort_by) {
        (Some(Order::Ascend), _) | (None, Some(_)) => SortOrder::Ascend,
        (Some(Order::Descend), _) => SortOrder::Descend,
        (None, None) => SortOrder::None,
    };
    let target = match get.sort_by {
        Some(SortBy::Create) => SortTarget::Create,
        Some(SortBy::Modify) => SortTarget::Mod,
        Some(SortBy::Value) => SortTarget::Value,
        Some(SortBy::Version) => SortTarget::Version,
        Some(SortBy::Key) | None => SortTarget::Key,
    };
    Ok(RangeRequest {
        key,
        range_end,
        limit: get.limit,
        revision: get.rev,
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: get.consistency == Consistency::S,
        keys_only: get.keys_only,
        count_only: get.count_only,
        min_mod_revision: get.min_mod_rev,
        max_mod_revision: get.max_mod_rev,
        min_create_revision: get.min_create_rev,
        max_create_revision: get.max_create_rev,
    })
}

pub(crate) fn delete_request(delete: &Del) -> Result<DeleteRangeRequest, Failure> {
    let (key, range_end) =
        range(&delete.key, delete.range_end.as_deref(), delete.prefix, delete.from_key)?;
    Ok(DeleteRangeRequest { key, range_end, prev_kv: delete.prev_kv })
}

/// The encoded key and range end. A single zero byte stands for "no end", or for the first key.
pub(crate) fn range(
    key: &OsStr,
    range_end: Option<&OsStr>,
    prefix: bool,
    from_key: bool,
) -> Result<(Bytes, Bytes), Failure> {
    if usize::from(range_end.is_some()) + usize::from(prefix) + usize::from(from_key) > 1 {
        let description = "a range end, --prefix and --from-key exclude one another; leave one out";
        return Err(Failure::Usage(description.to_owned()));
    }
    let open = Bytes::from_static(&[0]);
    let first = if key.is_empty() && (prefix || from_key) { open.clone() } else { bytes_of(key) };
    let end = match range_end {
        Some(end) => bytes_of(end),
        None if from_key => open,
        None if prefix => prefix_end(key.as_bytes()).map_or(open, Bytes::from),
        None => Bytes::new(),
    };
    Ok((first, end))
}

/// The least key above all keys with this prefix; `None` if there is no such key.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

fn print_line(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes)?;
    out.write_all(b"\n")
}

fn print_key(out: &mut impl Write, kv: &KeyValue) -> io::Result<()> {
    print_line(out, &kv.key)?;
    print_line(out, &kv.value)
}

pub(crate) fn print_put(out: &mut impl Write, response: &PutResponse) -> io::Result<()> {
    writeln!(out, "OK")?;
    response.prev_kv.iter().try_for_each(|kv| print_key(out, kv))
}

/// Prints keys and values. An object of Kubernetes is printed as JSON, except that values alone
/// stay as they are stored, because scripts copy them.
pub(crate) fn print_range(
    out: &mut impl Write,
    get: &Get,
    response: &RangeResponse,
) -> io::Result<()> {
    if get.count_only {
        return writeln!(out, "{}", response.count);
    }
    for kv in &response.kvs {
        match (get.keys_only, get.print_value_only) {
            (_, true) => print_line(out, &kv.value)?,
            (true, _) => print_line(out, &kv.key)?,
            _ => match jangada_etcd::kubernetes::to_json(&kv.value) {
                Some(json) => print_key(out, &KeyValue { value: json.into(), ..kv.clone() })?,
                None => print_key(out, kv)?,
            },
        }
    }
    Ok(())
}

pub(crate) fn print_delete(out: &mut impl Write, response: &DeleteRangeResponse) -> io::Result<()> {
    writeln!(out, "{}", response.deleted)?;
    response.prev_kvs.iter().try_for_each(|kv| print_key(out, kv))
}

pub(crate) fn put_json(response: &PutResponse) -> Value {
    let mut value = json!({"header": output::header_json(response.header)});
    if let Some(kv) = &response.prev_kv {
        value["prev_kv"] = output::key_value_json(kv);
    }
    value
}

pub(crate) fn range_json(response: &RangeResponse) -> Value {
    let kvs: Vec<Value> = response.kvs.iter().map(output::key_value_json).collect();
    let mut value = json!({"header": output::header_json(response.header), "kvs": kvs, "count": response.count});
    if response.more {
        value["more"] = json!(true);
    }
    value
}

pub(crate) fn delete_json(response: &DeleteRangeResponse) -> Value {
    let mut value =
        json!({"header": output::header_json(response.header), "deleted": response.deleted});
    if !response.prev_kvs.is_empty() {
        value["prev_kvs"] = response.prev_kvs.iter().map(output::key_value_json).collect();
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_range(key: &str, end: Option<&str>, prefix: bool, from_key: bool) -> (Bytes, Bytes) {
        range(OsStr::new(key), end.map(OsStr::new), prefix, from_key).expect("a good range")
    }

    #[test]
    fn range_options_become_key_and_range_end() {
        let pair = |a: &[u8], b: &[u8]| (Bytes::copy_from_slice(a), Bytes::copy_from_slice(b));
        assert_eq!(check_range("a", None, false, false), pair(b"a", b""));
        assert_eq!(check_range("a", Some("c"), false, false), pair(b"a", b"c"));
        assert_eq!(check_range("a/", None, true, false), pair(b"a/", b"a0"));
        assert_eq!(check_range("a", None, false, true), pair(b"a", b"\0"));
        assert_eq!(check_range("", None, true, false), pair(b"\0", b"\0"));
        assert_eq!(check_range("", None, false, true), pair(b"\0", b"\0"));
    }

    #[test]
    fn conflicting_options_are_a_usage_error() {
        for (end, prefix, from_key) in
            [(Some("c"), true, false), (Some("c"), false, true), (None, true, true)]
        {
            let failure = range(OsStr::new("a"), end.map(OsStr::new), prefix, from_key);
            assert_eq!(failure.expect_err("a bad range").exit_status(), 2);
        }
    }

    #[test]
    fn prefix_end_is_the_least_key_above_the_prefix() {
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }

    #[test]
    fn a_put_without_a_value_reads_the_input() {
        let put = Put {
            key: "k".into(),
            value: None,
            lease: None,
            prev_kv: false,
            ignore_value: false,
            ignore_lease: false,
        };
        let request = put_request(&put, &mut &b"from input\n"[..]).expect("a good put");
        assert_eq!(request.value, Bytes::from("from input\n"));
        let refused = put_request(&put, &mut io::empty()).expect_err("the input is empty");
        assert_eq!(refused.exit_status(), 2);
        let ignoring = Put { ignore_value: true, value: Some("v".into()), ..put };
        assert!(put_request(&ignoring, &mut io::empty()).is_err());
    }
}

//! Describes requests for log lines, without values, passwords or tokens. The format is etcd's, so
//! that the same searches work.

use std::fmt::Write;

use jangada_kv::{Command, LeaseCommand, RequestOp, TxnRequest};

/// Where a description is cut off. A key may have a megabyte, and a transaction a hundred keys.
const TEXT_BYTES_MAX: usize = 2048;

/// Describes a replicated command, without the user that proposed it.
pub fn of_command(command: &Command) -> String {
    let mut text = String::new();
    match command {
        Command::Put(put) => operation(&mut text, &RequestOp::Put(put.clone())),
        Command::DeleteRange(delete) => {
            operation(&mut text, &RequestOp::DeleteRange(delete.clone()));
        }
        Command::Txn(txn) => transaction(&mut text, txn),
        Command::Compact { revision, .. } => push(&mut text, format_args!("revision:{revision}")),
        Command::BumpRevision { amount, .. } => {
            push(&mut text, format_args!("bump_revision:{amount}"))
        }
        Command::Lease(LeaseCommand::Grant { id, ttl }) => {
            push(&mut text, format_args!("lease_grant:<ID:{id} TTL:{ttl}>"));
        }
        Command::Lease(LeaseCommand::Revoke { id }) => {
            push(&mut text, format_args!("lease_revoke:<ID:{id}>"));
        }
        Command::Lease(_) => text.push_str("lease_expiry"),
        Command::Alarm { member, kind, .. } => {
            push(&mut text, format_args!("alarm:<{kind:?} member:{member:x}>"));
        }
        Command::Member(member) => {
            push(&mut text, format_args!("member_attributes:<ID:{:x}>", member.id));
        }
        Command::RemoveMemberAttributes(id) => {
            push(&mut text, format_args!("member_removed:<ID:{id:x}>"))
        }
        // Each change of users and roles has its own log line.
        Command::Auth(_) => text.push_str("auth"),
        Command::Lineage { .. } => text.push_str("backup_lineage"),
        Command::Quota(_) => text.push_str("quota"),
        Command::Standby(_) => text.push_str("standby"),
        Command::Reserved(command) | Command::Authenticated(_, command) => {
            return of_command(command);
        }
    }
    shortened(text)
}

/// Describes one operation of a transaction.
pub fn of_operation(one: &RequestOp) -> String {
    let mut text = String::new();
    operation(&mut text, one);
    shortened(text)
}

/// Describes a range of keys.
pub fn of_keys(key: &[u8], range_end: &[u8]) -> String {
    let mut text = String::new();
    keys(&mut text, key, range_end);
    shortened(text)
}

/// Describes a request that consists of one name.
pub fn of_name(field: &str, name: &str) -> String {
    shortened(format!("{field}:{name:?}"))
}

fn operation(text: &mut String, operation: &RequestOp) {
    match operation {
        RequestOp::Range(range) => {
            keys(text, &range.key, &range.range_end);
            for (name, number) in [("limit", range.limit), ("revision", range.revision)] {
                if number != 0 {
                    push(text, format_args!(" {name}:{number}"));
                }
            }
            for (name, is_set) in [("keys_only", range.keys_only), ("count_only", range.count_only)]
            {
                if is_set {
                    push(text, format_args!(" {name}:true"));
                }
            }
        }
        RequestOp::Put(put) => {
            keys(text, &put.key, &[]);
            push(text, format_args!(" value_size:{}", put.value.len()));
            if put.lease != 0 {
                push(text, format_args!(" lease:{}", put.lease));
            }
        }
        RequestOp::DeleteRange(delete) => keys(text, &delete.key, &delete.range_end),
        RequestOp::Txn(nested) => transaction(text, nested),
    }
}

fn transaction(text: &mut String, transaction: &TxnRequest) {
    for compare in &transaction.compare {
        text.push_str("compare:<");
        keys(text, &compare.key, &compare.range_end);
        text.push_str("> ");
    }
    let branches = [("success", &transaction.success), ("failure", &transaction.failure)];
    for (branch, operations) in branches {
        for one in operations {
            if text.len() > TEXT_BYTES_MAX {
                return;
            }
            let kind = match one {
                RequestOp::Range(_) => "range",
                RequestOp::Put(_) => "put",
                RequestOp::DeleteRange(_) => "delete_range",
                RequestOp::Txn(_) => "txn",
            };
            push(text, format_args!("{branch}:<request_{kind}:<"));
            operation(text, one);
            text.push_str(">> ");
        }
    }
    text.truncate(text.trim_end().len());
}

fn keys(text: &mut String, key: &[u8], range_end: &[u8]) {
    let escaped = |key: &[u8]| key[..key.len().min(TEXT_BYTES_MAX)].escape_ascii().to_string();
    push(text, format_args!("key:\"{}\"", escaped(key)));
    if !range_end.is_empty() {
        push(text, format_args!(" range_end:\"{}\"", escaped(range_end)));
    }
}

fn push(text: &mut String, arguments: std::fmt::Arguments<'_>) {
    text.write_fmt(arguments).expect("a string takes what is written to it");
}

fn shortened(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        let end = (0..=TEXT_BYTES_MAX).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or_default());
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use jangada_kv::{Compare, PutRequest, RangeRequest};

    use super::*;

    fn put(key: &str) -> PutRequest {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::from("secret"));
        PutRequest { key, value, ..PutRequest::default() }
    }

    #[test]
    fn keys_are_shown_and_values_are_not() {
        let range = RangeRequest {
            key: "a".into(),
            range_end: "b\n".into(),
            limit: 3,
            ..RangeRequest::default()
        };
        let range = RequestOp::Range(range);
        assert_eq!(of_operation(&range), r#"key:"a" range_end:"b\n" limit:3"#);
        assert_eq!(of_command(&Command::Put(put("k"))), r#"key:"k" value_size:6"#);
        let compare = Compare { key: "c".into(), ..some_compare() };
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp::Put(put("k")), range],
            failure: vec![],
        };
        let expected = "compare:<key:\"c\"> success:<request_put:<key:\"k\" value_size:6>> \
                        success:<request_range:<key:\"a\" range_end:\"b\\n\" limit:3>>";
        assert_eq!(of_command(&Command::Txn(txn)), expected);
    }

    #[test]
    fn a_long_key_is_shortened() {
        let text = of_command(&Command::Put(put(&"k".repeat(1 << 20))));
        assert!(text.len() < TEXT_BYTES_MAX + 10 && text.ends_with("..."), "{}", text.len());
    }

    fn some_compare() -> Compare {
        Compare {
            result: jangada_kv::CompareResult::Equal,
            target: jangada_kv::CompareTarget::Version(1),
            key: Bytes::new(),
            range_end: Bytes::new(),
        }
    }
}

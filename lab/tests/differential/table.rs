//! The known differences from etcd.

use jangada_etcd::proto::etcdserverpb::range_request::SortTarget;
use jangada_etcd::proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op, response_op,
};
use jangada_etcd::proto::mvccpb::KeyValue;

use super::answers::ComparableResponse;
use super::generator::Request;

pub(crate) struct Difference {
    pub(crate) name: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) explains: fn(
        version: &str,
        request: &Request,
        etcd: &ComparableResponse,
        ours: &ComparableResponse,
    ) -> bool,
}

pub(crate) const DIFFERENCES: [Difference; 3] = [FIRST_ERROR, UNKNOWN_SORT, TIES];

const FIRST_ERROR: Difference = Difference {
    name: "first error",
    reason: "of several errors in a transaction, etcd 3.6 reports the first. We report that of a \
             put before that of a range, as 3.5 does; all members must, whatever they report",
    explains: |version, request, etcd, ours| {
        let of_put = ours.is_refused_with("etcdserver: requested lease not found")
            || ours.is_refused_with("etcdserver: key not found");
        let of_range = matches!(etcd, ComparableResponse::Refused(_, text)
            if text.starts_with("etcdserver: mvcc: required revision"));
        matches!(request, Request::Txn(_)) && !is_before(version, 3, 6) && of_put && of_range
    },
};

const UNKNOWN_SORT: Difference = Difference {
    name: "unknown sort",
    reason: "etcd 3.4 and 3.5 answer a sort order they do not know unsorted, and a sort target they \
             do not know ends their process (so it is not sent to them); etcd 3.6 refuses both",
    explains: |version, request, _, ours| {
        let refused = ours.is_refused_with("etcdserver: invalid sort option")
            || ours.is_refused_with("etcdserver: key is not provided");
        is_unknown_sort(request) && is_before(version, 3, 6) && refused
    },
};

const TIES: Difference = Difference {
    name: "ties",
    reason: "etcd leaves the order of keys with equal sort values to its language's library, which \
             changed between the builds (3.5.1 has a shell sort for up to twelve items, later \
             builds an insertion sort); ours are in key order, as in the later builds",
    explains: |version, request, etcd, ours| {
        version == "3.5.1"
            && match (request, etcd, ours) {
                (
                    Request::Range(request),
                    ComparableResponse::Range(etcd),
                    ComparableResponse::Range(ours),
                ) => is_equal_but_for_ties(request, etcd, ours),
                (
                    Request::Txn(request),
                    ComparableResponse::Txn(etcd),
                    ComparableResponse::Txn(ours),
                ) => is_txn_equal_but_for_ties(request, etcd, ours),
                _ => false,
            }
    },
};

fn is_equal_but_for_ties(
    request: &RangeRequest,
    etcd: &RangeResponse,
    ours: &RangeResponse,
) -> bool {
    if etcd == ours {
        return true;
    }
    let by = |answer: &RangeResponse| -> Option<Vec<Vec<u8>>> {
        answer.kvs.iter().map(|kv| sort_value(request, kv)).collect()
    };
    let (Some(theirs_by), Some(ours_by)) = (by(etcd), by(ours)) else { return false };
    let keys = |answer: &RangeResponse| {
        let mut kvs = answer.kvs.clone();
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        kvs
    };
    let whole = etcd.more || keys(etcd) == keys(ours);
    let rest = (&etcd.header, etcd.more, etcd.count) == (&ours.header, ours.more, ours.count);
    theirs_by == ours_by && whole && rest
}

fn sort_value(request: &RangeRequest, kv: &KeyValue) -> Option<Vec<u8>> {
    let number = |number: i64| Some(number.to_be_bytes().to_vec());
    match SortTarget::try_from(request.sort_target).ok()? {
        SortTarget::Key => None,
        SortTarget::Version => number(kv.version),
        SortTarget::Create => number(kv.create_revision),
        SortTarget::Mod => number(kv.mod_revision),
        // Sorted before the values are left out.
        SortTarget::Value if request.keys_only => Some(Vec::new()),
        SortTarget::Value => Some(kv.value.to_vec()),
    }
}

fn is_txn_equal_but_for_ties(request: &TxnRequest, etcd: &TxnResponse, ours: &TxnResponse) -> bool {
    let branch = if etcd.succeeded { &request.success } else { &request.failure };
    let same = (&etcd.header, etcd.succeeded, etcd.responses.len())
        == (&ours.header, ours.succeeded, ours.responses.len());
    let pairs = etcd.responses.iter().zip(&ours.responses);
    same && branch.iter().zip(pairs).all(|(RequestOp { request }, (etcd, ours))| {
        match (request, &etcd.response, &ours.response) {
            (
                Some(request_op::Request::RequestRange(request)),
                Some(response_op::Response::ResponseRange(etcd)),
                Some(response_op::Response::ResponseRange(ours)),
            ) => is_equal_but_for_ties(request, etcd, ours),
            (
                Some(request_op::Request::RequestTxn(request)),
                Some(response_op::Response::ResponseTxn(etcd)),
                Some(response_op::Response::ResponseTxn(ours)),
            ) => is_txn_equal_but_for_ties(request, etcd, ours),
            (_, etcd, ours) => etcd == ours,
        }
    })
}

pub(crate) fn is_deadly(version: &str, request: &Request) -> bool {
    let unknown_target =
        matches!(request, Request::Range(range) if !(0..5).contains(&range.sort_target));
    unknown_target && is_before(version, 3, 6)
}

fn is_unknown_sort(request: &Request) -> bool {
    matches!(request, Request::Range(range)
        if !(0..3).contains(&range.sort_order) || !(0..5).contains(&range.sort_target))
}

fn is_before(version: &str, major: u32, minor: u32) -> bool {
    let mut parts = version.split('.').map_while(|part| part.parse::<u32>().ok());
    let found = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    found < (major, minor)
}

/// etcd's line, and Jangada's.
const KNOWN_OF_MEMBERS: [(&str, &str); 4] = [
    // etcd does not sort the URLs of an update.
    (
        "list: [\"\" at [\"http://127.0.0.1:3\", \"http://127.0.0.1:2\"], ",
        "list: [\"\" at [\"http://127.0.0.1:2\", \"http://127.0.0.1:3\"], ",
    ),
    // etcd clears the learner flag on an update (#13196).
    ("127.0.0.1:3\"], learner false; ", "127.0.0.1:3\"], learner true; "),
    // etcd 3.4 and 3.5 raise an alarm without a kind.
    ("alarm Activate 7 None: [NONE of 7]", "alarm Activate 7 None: []"),
    ("alarm Deactivate 7 None: [NONE of 7]", "alarm Deactivate 7 None: []"),
];

pub(crate) fn known_of_members(transcript: &str) -> String {
    let known = KNOWN_OF_MEMBERS.iter();
    known.fold(transcript.to_owned(), |text, (theirs, ours)| text.replace(theirs, ours))
}

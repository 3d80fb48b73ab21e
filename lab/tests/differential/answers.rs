//! Strips IDs and terms from responses.

use jangada_etcd::proto::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader,
    TxnResponse, response_op,
};
use tonic::Status;

use super::generator::Request;
use crate::support::client::Client;

#[derive(Clone, PartialEq, Debug)]
pub(crate) enum ComparableResponse {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Refused(i32, String),
    /// The request would crash etcd.
    NotAsked,
}

impl ComparableResponse {
    pub(crate) fn revision(&self) -> Option<i64> {
        let header = match self {
            ComparableResponse::Range(answer) => &answer.header,
            ComparableResponse::Put(answer) => &answer.header,
            ComparableResponse::DeleteRange(answer) => &answer.header,
            ComparableResponse::Txn(answer) => &answer.header,
            ComparableResponse::Compact(answer) => &answer.header,
            ComparableResponse::Refused(..) | ComparableResponse::NotAsked => return None,
        };
        header.as_ref().map(|header| header.revision)
    }

    pub(crate) fn is_refused_with(&self, text: &str) -> bool {
        matches!(self, ComparableResponse::Refused(_, found) if found == text)
    }
}

pub(crate) async fn ask(client: &mut Client, request: &Request) -> ComparableResponse {
    let answer = match request.clone() {
        Request::Range(request) => client.range(request).await.map(|mut answer| {
            strip(&mut answer.header);
            ComparableResponse::Range(answer)
        }),
        Request::Put(request) => client.put(request).await.map(|mut answer| {
            strip(&mut answer.header);
            ComparableResponse::Put(answer)
        }),
        Request::DeleteRange(request) => client.delete_range(request).await.map(|mut answer| {
            strip(&mut answer.header);
            ComparableResponse::DeleteRange(answer)
        }),
        Request::Txn(request) => client.txn(request).await.map(|mut answer| {
            strip_txn(&mut answer);
            ComparableResponse::Txn(answer)
        }),
        Request::Compact(request) => client.compact(request).await.map(|mut answer| {
            strip(&mut answer.header);
            ComparableResponse::Compact(answer)
        }),
    };
    answer.unwrap_or_else(|status: Status| {
        ComparableResponse::Refused(i32::from(status.code()), status.message().to_owned())
    })
}

fn strip(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        let revision = header.revision;
        *header = ResponseHeader { revision, ..ResponseHeader::default() };
    }
}

fn strip_txn(answer: &mut TxnResponse) {
    strip(&mut answer.header);
    for operation in &mut answer.responses {
        match &mut operation.response {
            Some(response_op::Response::ResponseRange(answer)) => strip(&mut answer.header),
            Some(response_op::Response::ResponsePut(answer)) => strip(&mut answer.header),
            Some(response_op::Response::ResponseDeleteRange(answer)) => strip(&mut answer.header),
            Some(response_op::Response::ResponseTxn(answer)) => strip_txn(answer),
            None => {}
        }
    }
}

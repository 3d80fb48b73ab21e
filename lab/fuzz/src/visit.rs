//! The requests and responses by which servers without a common cluster visit each other.

use jangada_net::visit::Handler as _;
use jangada_net::{MemberInfo, MemberList};
use jangada_ops::TokioRuntime;
use jangada_ops::joining::{
    Admission, Declaration, Declared, History, Journal, Newcomer, Occupant, Policy, VisitHandler,
    VisitResponse,
};
use jangada_raft::NodeId;
use serde_json::json;

/// Checks any bytes.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let _ = receive(data);
    if let Ok(Ok::<VisitResponse, String>(response)) = serde_json::from_slice(data) {
        let bytes = serde_json::to_vec(&response).expect("what was decoded can be encoded");
        assert_eq!(serde_json::from_slice(&bytes).ok(), Some(response));
    }
}

fn receive(request: &[u8]) -> Option<Vec<u8>> {
    VisitHandler::new("m1".to_owned(), Policy::default(), Journal::default(), TokioRuntime)
        .receive(request)
}

/// Valid inputs: the request and the response of a member and of a newcomer.
///
/// # Panics
/// If a request is not valid.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let peer_urls = vec!["http://m1:2380".to_owned()];
    let own = MemberInfo { id: NodeId(1), is_voter: true, addresses: peer_urls.clone() };
    let members =
        MemberList { cluster: 9, member: Some(own.id), members: vec![own], ..Default::default() };
    let admission = Admission { ticket: 7, members, details: String::new() };
    let server = Declared { name: "m1".to_owned(), peer_urls, ..Declared::default() };

    let member = Occupant::Member(History { last: 1, members: vec![1], ..History::default() });
    let mut seeds = Vec::new();
    for occupant in [member, Occupant::Newcomer(Newcomer::default())] {
        let declaration = Declaration([server.clone()].into());
        let from = VisitResponse { name: "m2".to_owned(), declaration, occupant };
        let request = json!({"to": server, "from": from, "admission": admission}).to_string();
        assert!(receive(request.as_bytes()).is_some(), "{request}");
        seeds.extend([request.into(), json!({"Ok": from}).to_string().into()]);
    }
    seeds
}

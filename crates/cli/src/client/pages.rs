//! Divides a range into pages at one revision, so that a command can print as it receives.

use jangada_etcd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use jangada_etcd::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use prost::Message;

/// The keys of the first page, whose sizes are not known yet.
const FIRST_KEYS: i64 = 128;

/// Each page has at most this many times the keys of the one before it.
const GROWTH_MAX: i64 = 16;

/// The size that later pages should have, in bytes. Each page costs a connection.
const PAGE_BYTES: i64 = 4 << 20;

/// About the memory of a decoded key beside its bytes.
const KEY_BYTES: i64 = 128;

/// The pages of one range.
pub(crate) struct Pages {
    /// The keys that have not been received, with what remains of the limit. `None` at the end.
    rest: Option<RangeRequest>,
    page_keys: i64,
    /// The header and the count of the whole response, which are those of the first page.
    first: Option<(Option<ResponseHeader>, i64)>,
}

impl Pages {
    pub(crate) fn of(range: RangeRequest) -> Pages {
        Pages { rest: Some(range), page_keys: FIRST_KEYS, first: None }
    }

    /// The request for the next page; `None` after the last.
    pub(crate) fn next_request(&self) -> Option<RangeRequest> {
        let mut request = self.rest.clone()?;
        if is_in_key_order(&request) && !(1..=self.page_keys).contains(&request.limit) {
            request.limit = self.page_keys;
        }
        Some(request)
    }

    /// Moves past a page, and gives it the header and the count of the whole response. The `more`
    /// of the last page is that of the whole response.
    pub(crate) fn advance(&mut self, page: &mut RangeResponse) {
        (page.header, page.count) = *self.first.get_or_insert((page.header, page.count));
        let keys = page.kvs.len() as i64;
        self.rest.take_if(|rest| !page.more || keys == 0 || rest.limit == keys);
        let (Some(rest), Some(last)) = (&mut self.rest, page.kvs.last()) else { return };

        match rest.sort_order() {
            SortOrder::Descend => rest.range_end = last.key.clone(),
            _ => rest.key = [&last.key[..], b"\0"].concat().into(),
        }
        if rest.limit > 0 {
            rest.limit -= keys;
        }
        if rest.revision <= 0 {
            rest.revision = page.header.unwrap_or_default().revision;
        }
        let key_bytes = page.encoded_len() as i64 / keys + KEY_BYTES;
        self.page_keys = (PAGE_BYTES / key_bytes).clamp(1, GROWTH_MAX * keys);
    }

    /// Whether the last page has been received.
    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_none()
    }
}

/// Whether a page's last key tells where the next page begins.
fn is_in_key_order(range: &RangeRequest) -> bool {
    range.sort_target() == SortTarget::Key && !range.count_only && !range.range_end.is_empty()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use jangada_etcd::proto::mvccpb::KeyValue;

    use super::*;

    /// Answers from 5,000 keys with values of 10 kB, at a revision that rises with each call.
    fn answer(request: &RangeRequest, revision: i64) -> RangeResponse {
        let keys = (0..5000).map(|number| Bytes::from(format!("{number:04}")));
        let inside = keys.filter(|key| request.key <= key && key < &request.range_end);
        let value = Bytes::from(vec![0; 10_000]);
        let mut kvs: Vec<_> = inside
            .map(|key| KeyValue { key, value: value.clone(), ..Default::default() })
            .collect();
        if request.sort_order() == SortOrder::Descend {
            kvs.reverse();
        }
        let count = kvs.len() as i64;
        kvs.truncate(if request.limit > 0 { request.limit as usize } else { usize::MAX });
        let header = Some(ResponseHeader { revision, ..Default::default() });
        RangeResponse { header, more: count > kvs.len() as i64, kvs, count }
    }

    #[test]
    fn the_pages_add_up_to_the_response_of_one_request() {
        for limit in [0, 1, 128, 129, 3000, 5000, 9000] {
            for order in [SortOrder::None, SortOrder::Descend] {
                let (key, range_end, sort_order) = ("0".into(), "9".into(), order.into());
                let range =
                    RangeRequest { key, range_end, limit, sort_order, ..Default::default() };
                let (mut pages, mut joined) = (Pages::of(range.clone()), RangeResponse::default());
                for revision in 7.. {
                    let Some(request) = pages.next_request() else { break };
                    assert_eq!(request.revision, if revision == 7 { 0 } else { 7 });
                    let mut page = answer(&request, revision);
                    assert!(page.encoded_len() as i64 <= PAGE_BYTES);
                    pages.advance(&mut page);
                    joined = RangeResponse { kvs: [joined.kvs, page.kvs].concat(), ..page };
                }
                assert!(joined == answer(&range, 7), "{limit} {order:?}");
            }
        }
    }
}

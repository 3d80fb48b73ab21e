//! Reads a large range in pages at one revision, so that a command can print as it receives.
//!
//! A compaction between two pages fails the read. So a range of moderate size is read at once, and
//! no page waits long for the output.

use std::sync::mpsc;
use std::time::Duration;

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

/// A range of up to about this many bytes is one page.
const WHOLE_BYTES_MAX: i64 = 32 << 20;

/// Output that takes longer for a page, as into a pager, lets the other pages queue in memory.
const OUTPUT_PATIENCE: Duration = Duration::from_millis(250);

/// A part of a range, with the header and the count of the whole.
pub(crate) struct Page {
    /// The `more` of the last page is that of the whole range.
    pub(crate) response: RangeResponse,
    pub(crate) is_first: bool,
    pub(crate) is_last: bool,
}

/// Requests the pages of `range` on another thread, and prints each.
pub(crate) fn print_each<E: Send>(
    range: RangeRequest,
    mut request: impl FnMut(RangeRequest) -> Result<RangeResponse, E> + Send,
    mut print: impl FnMut(Page) -> Result<(), E>,
) -> Result<(), E> {
    let (send, received) = mpsc::channel();
    let (report_taken, taken) = mpsc::channel();
    std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let (mut pages, mut is_first, mut is_patient) = (Pages::of(range), true, true);
            while let Some(next) = pages.next_request() {
                let response = request(next).inspect_err(|_| {
                    if !is_first {
                        tell!("The output is incomplete. Repeat the command.");
                    }
                })?;
                let Some(response) = pages.advance(response) else { continue };
                if send.send(Page { response, is_first, is_last: pages.rest.is_none() }).is_err() {
                    break;
                }
                is_first = false;
                is_patient = is_patient && taken.recv_timeout(OUTPUT_PATIENCE).is_ok();
            }
            Ok(())
        });
        for page in received {
            // The reader may have ended.
            let _ = report_taken.send(());
            print(page)?;
        }
        reader.join().expect("a request does not panic")
    })
}

/// Decides which pages of one range to request.
struct Pages {
    /// The keys that have not been received, with what remains of the limit. `None` at the end.
    rest: Option<RangeRequest>,
    page_keys: i64,
    /// The header and the count of the whole response, which are those of the first page.
    first: Option<(Option<ResponseHeader>, i64)>,
}

impl Pages {
    fn of(range: RangeRequest) -> Pages {
        Pages { rest: Some(range), page_keys: FIRST_KEYS, first: None }
    }

    /// The request for the next page; `None` after the last.
    fn next_request(&self) -> Option<RangeRequest> {
        let mut request = self.rest.clone()?;
        if is_in_key_order(&request) && !(1..=self.page_keys).contains(&request.limit) {
            request.limit = self.page_keys;
        }
        Some(request)
    }

    /// Moves past a response, and gives it the header and the count of the whole range. Returns
    /// `None` if it has only shown that the next request can ask for everything.
    fn advance(&mut self, mut page: RangeResponse) -> Option<RangeResponse> {
        let keys = page.kvs.len() as i64;
        self.rest.take_if(|rest| !page.more || keys == 0 || rest.limit == keys);
        let key_bytes = page.encoded_len() as i64 / keys.max(1) + KEY_BYTES;
        if let Some(rest) = &self.rest
            && self.first.is_none()
            && self.page_keys == FIRST_KEYS
        {
            let wanted = if rest.limit > 0 { rest.limit.min(page.count) } else { page.count };
            if wanted.saturating_mul(key_bytes) <= WHOLE_BYTES_MAX {
                // Keys may have been added by the next request.
                self.page_keys = 2 * wanted;
                return None;
            }
        }

        (page.header, page.count) = *self.first.get_or_insert((page.header, page.count));
        let (Some(rest), Some(last)) = (&mut self.rest, page.kvs.last()) else { return Some(page) };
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
        self.page_keys = (PAGE_BYTES / key_bytes).clamp(1, GROWTH_MAX * keys);
        Some(page)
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

    fn range(limit: i64, order: SortOrder) -> RangeRequest {
        let (key, range_end, sort_order) = ("0".into(), "9".into(), order.into());
        RangeRequest { key, range_end, limit, sort_order, ..Default::default() }
    }

    #[test]
    fn the_pages_add_up_to_the_response_of_one_request() {
        for limit in [0, 1, 128, 129, 3000, 4000, 5000, 9000] {
            for order in [SortOrder::None, SortOrder::Descend] {
                let (mut revisions, mut pages) = (7.., Vec::new());
                let request = |request: RangeRequest| {
                    let revision = revisions.next().unwrap();
                    assert!(request.revision == 7 || request.revision == 0 && revision <= 8);
                    Ok::<_, ()>(answer(&request, revision))
                };
                let print = |page| {
                    pages.push(page);
                    Ok(())
                };
                print_each(range(limit, order), request, print).unwrap();

                let is_moderate = (1..=3000).contains(&limit);
                assert_eq!(pages.len() == 1, is_moderate, "{limit}");
                let (mut joined, last) = (RangeResponse::default(), pages.len() - 1);
                for (place, page) in pages.into_iter().enumerate() {
                    assert_eq!((page.is_first, page.is_last), (place == 0, place == last));
                    let page = page.response;
                    assert!(is_moderate || page.encoded_len() as i64 <= PAGE_BYTES);
                    joined = RangeResponse { kvs: [joined.kvs, page.kvs].concat(), ..page };
                }
                let revision = joined.header.unwrap().revision;
                assert!(joined == answer(&range(limit, order), revision), "{limit} {order:?}");
            }
        }
    }

    /// A compaction or the end of a token would otherwise fail the rest.
    #[test]
    fn the_last_page_is_read_while_the_output_is_blocked() {
        let (report_end, ended) = mpsc::channel();
        let request = |request: RangeRequest| {
            let response = answer(&request, 7);
            if !response.more {
                report_end.send(()).unwrap();
            }
            Ok(response)
        };
        let print = |page: Page| if page.is_first { ended.recv() } else { Ok(()) };
        print_each(range(0, SortOrder::None), request, print).unwrap();
    }

    #[test]
    fn a_failed_page_fails_the_command() {
        let request = |request: RangeRequest| match request.revision {
            0 => Ok(answer(&request, 7)),
            _ => Err("compacted"),
        };
        assert_eq!(print_each(range(0, SortOrder::None), request, |_| Ok(())), Err("compacted"));
    }
}

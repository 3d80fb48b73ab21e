//! `tracing` spans of clients' requests. They have the level trace, since there is one for each
//! request.
//!
//! A disabled span allocates nothing and hardly enlarges its future.

use std::fmt::Debug;
use std::task::Poll;

use tracing::field::Empty;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Span, trace_span};

use crate::handle::queries::ReadLevel;

/// Lasts from a request's call until its client has the result, or drops the future.
#[derive(Default)]
pub(crate) struct RequestSpan(Option<Box<Span>>);

impl RequestSpan {
    #[inline]
    fn of(span: impl FnOnce() -> Span) -> RequestSpan {
        if LevelFilter::current() < Level::TRACE {
            return RequestSpan(None);
        }
        RequestSpan(Some(span()).filter(|span| !span.is_disabled()).map(Box::new))
    }

    #[inline]
    pub(crate) fn propose(bytes: usize, version: u16) -> RequestSpan {
        RequestSpan::of(
            || trace_span!(target: "jangada::request", "propose", bytes, version, error = Empty),
        )
    }

    #[inline]
    pub(crate) fn read(level: ReadLevel) -> RequestSpan {
        RequestSpan::of(|| trace_span!(target: "jangada::request", "read", ?level, error = Empty))
    }

    /// Ends the span once the request has its result, and records an error.
    #[inline]
    pub(crate) fn observe<T, E: Debug>(&mut self, poll: &Poll<Result<T, E>>) {
        if let Poll::Ready(result) = poll
            && let (Some(span), Err(error)) = (self.0.take(), result)
        {
            span.record("error", tracing::field::debug(error));
        }
    }
}

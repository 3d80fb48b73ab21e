//! Runs JSON conversions: inline for small messages, and on another thread for large ones, which
//! would hold up the other calls of their connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use jangada_store::MemberApi;
use prost_reflect::MessageDescriptor;
use tonic::Status;

use super::json;
use crate::context;

type Work = Box<dyn FnOnce() -> Result<Bytes, Status> + Send>;

type Translation = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

/// Converts the messages of one connection, within its client's limits.
#[derive(Clone)]
pub(super) struct Translator(Arc<dyn Fn(usize, Work) -> Translation + Send + Sync>);

impl Translator {
    pub(super) fn new<B: MemberApi>(context: &context::Context<B>) -> Translator {
        let context = context.clone();
        Translator(Arc::new(move |bytes, work| {
            let context = context.clone();
            Box::pin(async move { context.work_on(bytes, work).await })
        }))
    }

    #[cfg(test)]
    pub(super) fn inline() -> Translator {
        Translator(Arc::new(|_, work| Box::pin(async move { work() })))
    }

    /// Converts a client's request from JSON to protobuf.
    pub(super) fn read(&self, kind: &MessageDescriptor, json: Bytes) -> Translation {
        let kind = kind.clone();
        (self.0)(json.len(), Box::new(move || json::read(&kind, &json)))
    }

    /// Converts a response to JSON, between two given texts.
    pub(super) fn write(
        &self,
        kind: &MessageDescriptor,
        message: Bytes,
        [before, after]: [&'static str; 2],
    ) -> Translation {
        let (kind, bytes) = (kind.clone(), message.len());
        let work = move || {
            let mut text = Vec::from(before);
            json::write(&kind, message, &mut text)?;
            text.extend_from_slice(after.as_bytes());
            Ok(text.into())
        };
        (self.0)(bytes, Box::new(work))
    }
}

/// The conversion in progress, if any.
#[derive(Default)]
pub(super) struct Pending(Option<Translation>);

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn begin(&mut self, translation: Translation) {
        self.0 = Some(translation);
    }

    /// The converted message; ready with `None` if there is none to wait for.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let Some(translation) = &mut self.0 else { return Poll::Ready(None) };
        let translated = ready!(translation.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(Some(translated))
    }
}

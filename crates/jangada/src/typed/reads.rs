//! Reads in flight, and the threads that run long queries, in the application's own types.

use std::pin::Pin;
use std::task::{Context, Poll};

use crate::handle::queries::{ReadContext, ReadLevel};
use crate::handle::{self as raw, ReadError};
use crate::typed::machine::Replicated;
use crate::typed::replica::Replica;

/// A query in flight, which resolves with the query's result.
///
/// # Cancel safety
/// Dropping the future cancels the query, unless the query has begun to run.
pub struct ReadFuture<S: Replicated, T>(pub(super) raw::queries::Read<Replica<S>, T>);

impl<S: Replicated, T> ReadFuture<S, T> {
    /// Blocks until the query has its result.
    ///
    /// # Errors
    /// The same errors as when the future is awaited.
    pub fn wait(self) -> Result<T, ReadError> {
        self.0.wait()
    }
}

impl<S: Replicated, T> Future for ReadFuture<S, T> {
    type Output = Result<T, ReadError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context)
    }
}

/// A [`Handle::read_barrier`](crate::Handle::read_barrier) in flight.
///
/// # Cancel safety
/// Dropping the future affects nothing else.
pub struct ReadBarrier<S: Replicated>(pub(super) raw::ReadBarrier<Replica<S>>);

impl<S: Replicated> ReadBarrier<S> {
    /// Blocks until the member has applied every entry that was committed before the barrier.
    ///
    /// # Errors
    /// The same errors as when the future is awaited.
    pub fn wait(self) -> Result<(), ReadError> {
        self.0.wait()
    }
}

impl<S: Replicated> Future for ReadBarrier<S> {
    type Output = Result<(), ReadError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context)
    }
}

/// Runs queries on readers of type `R`. See [`Handle::readers`](crate::Handle::readers).
///
/// It is cheap to clone. The threads end when all clones are dropped and their queries are done.
pub struct Readers<S: Replicated, R>(pub(super) raw::readers::Readers<Replica<S>, R>);

impl<S: Replicated, R> Clone for Readers<S, R> {
    fn clone(&self) -> Self {
        Readers(self.0.clone())
    }
}

impl<S: Replicated, R: Send + 'static> Readers<S, R> {
    /// Runs a query on a reader, once the member has reached `level`. A panic of the query resumes
    /// in the caller that waits for the result.
    pub fn read_at<T: Send + 'static>(
        &self,
        level: ReadLevel,
        query: impl FnOnce(&mut R, ReadContext) -> T + Send + 'static,
    ) -> ReadFuture<S, T> {
        ReadFuture(self.0.read_at(level, query))
    }
}

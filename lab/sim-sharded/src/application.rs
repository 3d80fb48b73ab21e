//! The user's state machine and requests without their types, so that the world is compiled once.

use std::fmt::Debug;
use std::io;
use std::time::SystemTime;

use jangada::{Context, Index, Replicated, SnapshotView};
use jangada_shards::driver::Blob;
use jangada_shards::{Key, MemoryShard, QueryContext, REQUEST_BYTES_MAX, Shard, ShardLayout, Span};
use jangada_sim::Choices;
use jangada_sim::application::outline::Outline;
use serde::{Deserialize, Serialize};

/// What a simulated client asks of a shard.
#[derive(Debug)]
pub enum Request<C, Q> {
    /// A command, whose reply must be that of an unsplit state.
    Propose(C),
    /// A query, whose answer must be that of an unsplit state.
    Query(Q),
    /// A query that reads on from its key. Its answer must be that of an unsplit state which has
    /// kept only the keys from there to the end of the range.
    Scan(Q),
}

pub(crate) type RequestOf<S> = Request<<S as Replicated>::Command, <S as Shard>::Query>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Kind {
    Propose,
    Query,
    Scan,
}

/// An encoded [`Request`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Operation {
    /// Numbers the requests of a run.
    pub(crate) id: usize,
    pub(crate) kind: Kind,
    pub(crate) key: Key,
    pub(crate) is_essential: bool,
    value: Blob,
}

impl Operation {
    pub(crate) fn of<S: Shard>(request: &RequestOf<S>) -> Operation {
        let (key, value) = match request {
            Request::Propose(command) => {
                let key = S::Layout::command_key(command).expect("a client's command has a key");
                (key, Blob::encode(command, REQUEST_BYTES_MAX))
            }
            Request::Query(query) | Request::Scan(query) => {
                (S::Layout::query_key(query), Blob::encode(query, REQUEST_BYTES_MAX))
            }
        };
        let (kind, is_essential) = match request {
            Request::Propose(command) => (Kind::Propose, S::is_essential(command)),
            Request::Query(_) => (Kind::Query, false),
            Request::Scan(_) => (Kind::Scan, false),
        };
        Operation {
            id: 0,
            kind,
            key,
            is_essential,
            value: value.expect("a request can be encoded"),
        }
    }

    fn decode<T: serde::de::DeserializeOwned>(&self) -> T {
        self.value.decode().expect("a request can be decoded")
    }
}

/// A reply or an answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Shown {
    pub(crate) digest: u64,
    /// What its `Debug` prints.
    pub(crate) text: String,
}

/// An answer, with the index and the time in the context of its query.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Answered {
    pub(crate) answer: Shown,
    pub(crate) applied: Index,
    pub(crate) time: SystemTime,
}

impl Shown {
    fn of(value: &(impl Serialize + Debug)) -> Shown {
        Shown { digest: jangada::digest(value), text: format!("{value:?}") }
    }
}

/// The order within a set or a map does not count.
impl PartialEq for Shown {
    fn eq(&self, other: &Shown) -> bool {
        let outline = |shown: &Shown| Outline::parse(&shown.text, &[]);
        self.digest == other.digest && (self.text == other.text || outline(self) == outline(other))
    }
}

/// The methods of a shard in memory.
pub(crate) trait State: Send {
    fn apply(&mut self, command: &Operation, context: &Context) -> Shown;
    fn query(&self, query: &Operation, context: &QueryContext) -> Shown;
    fn keep(&mut self, span: Span, context: &Context);
    fn bytes(&self) -> u64;
    fn middle_key(&self) -> Option<Key>;
    fn view(&self) -> SnapshotView;
    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()>;
    fn checksum(&self) -> Option<u64>;
    fn copy(&self) -> Box<dyn State>;
    fn describe(&self, operation: &Operation) -> String;
}

pub(crate) struct Typed<S>(pub(crate) S);

impl<S> State for Typed<S>
where
    S: MemoryShard + Clone,
    S: Replicated<Command: Debug, Reply: Debug> + Shard<Query: Debug, Answer: Debug>,
{
    fn apply(&mut self, command: &Operation, context: &Context) -> Shown {
        let (command, mut context) = (command.decode(), *context);
        context.version = <S as Replicated>::command_version(&command);
        Shown::of(&self.0.apply(command, &context))
    }

    fn query(&self, query: &Operation, context: &QueryContext) -> Shown {
        let (query, mut context) = (query.decode(), *context);
        context.version = S::query_version(&query);
        Shown::of(&self.0.query(query, &context))
    }

    fn keep(&mut self, span: Span, context: &Context) {
        if let Some(command) = S::Layout::keep(span) {
            assert!(S::Layout::command_key(&command).is_none(), "the command of `keep` has a key");
            self.0.apply(command, context);
        }
    }

    fn bytes(&self) -> u64 {
        S::Layout::bytes(&self.0)
    }

    fn middle_key(&self) -> Option<Key> {
        S::Layout::middle_key(&self.0)
    }

    fn view(&self) -> SnapshotView {
        self.0.view()
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        self.0.load(input)
    }

    fn checksum(&self) -> Option<u64> {
        self.0.checksum(<S as Replicated>::COMMAND_VERSION).or_else(|| self.0.state_digest())
    }

    fn copy(&self) -> Box<dyn State> {
        Box::new(Typed(self.0.clone()))
    }

    fn describe(&self, operation: &Operation) -> String {
        match operation.kind {
            Kind::Propose => format!("{:?}", operation.decode::<<S as Replicated>::Command>()),
            Kind::Query | Kind::Scan => format!("{:?}", operation.decode::<S::Query>()),
        }
    }
}

type Generate = dyn Fn(&mut Choices, u64) -> Operation + Send + Sync;

/// What a world simulates.
pub(crate) struct Application {
    pub(crate) empty: Box<dyn Fn() -> Box<dyn State> + Send + Sync>,
    /// Returns the request with this number.
    pub(crate) generate: Box<Generate>,
}

impl Application {
    pub(crate) fn describe(&self, operation: &Operation) -> String {
        (self.empty)().describe(operation)
    }
}

impl Debug for Application {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Application")
    }
}

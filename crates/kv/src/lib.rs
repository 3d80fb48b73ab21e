//! The key-value state machine: etcd's semantics, deterministic, in memory, with a storage engine.
//!
//! Commands enter through a [`WriteHandle`], in the order of the log. Readers on any thread use a
//! [`ReadHandle`]. The crate knows neither consensus nor the network. It does know two parts of
//! etcd's wire format: a row is etcd's `mvccpb.KeyValue`, and watch events and the keys of a list
//! are encoded here as fields of etcd's responses. So stored bytes reach clients without being
//! decoded and encoded again. `docs/internals/store-format.md` specifies the commands and the rows.
//!
//! ```text
//!  CommittedCommand ─ command.rs: decode ─ apply.rs: execute ─┬─ ApplyResult (reply, digest)
//!                                                             └─ effects.rs: batch of rows
//!  ReadHandle ─ range.rs, hash.rs: reads ─ history.rs: older versions     │
//!                                              ▲                          ▼
//!                         redb_engine.rs: rows on disk ◄── writer.rs: slices, commits
//! ```
//!
//! All keys are in memory, and their newest values up to a limit. Of a superseded version, memory
//! keeps only the revision, in four or twelve bytes. What memory lacks is read from the engine.
//!
//! The directories are layers, the highest first:
//!
//! | directory | what it holds |
//! |---|---|
//! | `machine` | joins the others: the state's single writer, its readers, the engine's writer |
//! | `watch` | watch streams, and the events that they share |
//! | `snapshot` | a member's state as a stream of chunks, for another member |
//! | `store` | the replicated state, and how commands and reads are executed |
//! | `engine` | rows on disk: a B-tree, and a value log |
//! | `auth` | users, roles and permissions |
//! | `lease` | leases and their keys |
//! | `index` | the keys and their versions in memory |
//! | `data` | requests, commands, replies and rows: types, encoding, stateless checks |

// The second attribute empties the crate, so that no other error buries this one.
#![cfg_attr(not(unix), doc = compile_error!("Jangada needs Linux or macOS, so on Windows use WSL"))]
#![cfg(unix)]

pub mod auth;
mod data;
mod engine;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod index;
mod lease;
mod machine;
mod snapshot;
mod store;
mod watch;

pub use data::api::*;
pub use data::command::{
    Alarm, AlarmAction, AlarmKind, COMMAND_VERSION, Command, CommittedCommand, DecodeError,
    MemberAttributes, PutFlags, REVISION_MAX, encode_put, put_bytes_max,
};
pub use data::deferred::DeferredResponse;
pub use data::lease::{LEASE_BYTES, LEASE_TTL_MAX, Lease, LeaseCommand, LeaseResponse, LeaseUid};
pub use data::prefix_quota::{
    PrefixQuota, QUOTA_PREFIX_BYTES_MAX, QUOTAS_MAX, QuotaCommand, QuotaLimits,
    VERSION_OVERHEAD_BYTES,
};
pub use data::quota::{LOW_WATERMARK_MS, LOW_WATERMARK_PERCENT, Quota};
pub use data::reply::{ApplyResult, CommandResponse, Reply};
pub use data::row::{Revision, RowView};
pub use data::standby::{KeyChange, SourceReport, StandbyCommand};
pub use data::validate::{
    TXN_DEPTH_MAX, TXN_OPS_FACTOR, check_delete, check_put, check_range, check_txn, cost,
    is_read_only, put_cost,
};
pub use data::versions::FIRST_COMMAND_VERSION;
pub use engine::file::{
    Replacement, ReplacementFile, VALUES_DIRECTORY, in_smallest_pieces, open_file, open_storage,
    rename_corrupt_file, request_verification,
};
pub use engine::import::{Import, ImportError, ImportMetadata, Imported};
pub use engine::value_log::{ValueDirectory, ValueFile, ValueLogOptions};
pub use engine::written::FileKind;
pub use engine::{EngineError, IoCause, Storage};
pub use index::visits::visited_records;
pub use lease::LeaseChange;
pub use machine::defragment::{DefragmentStatus, Defragmentation};
pub use machine::export::Export;
pub use machine::list_part::ListPart;
pub use machine::outline::{KeyOutline, ValueLengths};
pub use machine::prefetch::{Prefetch, PrefetchPlan, Prefetched};
pub use machine::read_handle::{ReadGuard, ReadHandle};
pub use machine::restoring::Restoration;
pub use machine::runtime::{EngineThread, Reopen};
pub use machine::scrub::{Scrub, Scrubbed};
pub use machine::slices::RangeSlices;
pub use machine::writer::{EngineWriter, PIN_MS_MAX, StepResult};
pub use machine::{ApplyError, MEMORY_BUDGET_MIN, Options, WriteHandle};
pub use redb::{BackendError, StorageBackend};
pub use snapshot::chunk::ChunkError;
pub use snapshot::restore::{RestoreError, RestoreState};
pub use snapshot::stream::{CHUNK_BYTES, SnapshotStream};
pub use store::hash::HashKv;
pub use store::value_cache::ValueCacheMetrics;
pub use watch::{
    EVENT_LOG_BYTES_MAX, EventMemory, HistoryPart, HistoryRead, RangeWatch, WatchCreated,
    WatchError, WatchMetrics, WatchOutput, WatchRefusal, WatchRequest, WatchResponse,
    WatchResponses, WatchStep, WatchStream,
};

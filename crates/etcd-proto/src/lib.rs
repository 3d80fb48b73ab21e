//! The messages of the etcd v3 API, and clients of its services, generated from `proto/*.proto`.
//!
//! This crate only describes the wire format, and has no logic. The server converts the messages
//! into the types of its store.
//!
//! The other modules are generated and committed, so that a build needs no generator. A test in the
//! repository (`lab/generated`) generates them again and compares, or writes them if
//! `JANGADA_REWRITE` is set.

/// Describes all messages and services, as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!("../proto/descriptors.bin");

/// Keys, values, leases, members, users: the API itself.
#[rustfmt::skip]
#[allow(clippy::all)]
pub mod etcdserverpb;

/// The stored key and the event of its change.
#[rustfmt::skip]
#[allow(clippy::all)]
pub mod mvccpb;

/// Users, roles and permissions.
#[rustfmt::skip]
#[allow(clippy::all)]
pub mod authpb;

/// The lock service.
#[rustfmt::skip]
#[allow(clippy::all)]
pub mod v3lockpb;

/// The election service.
#[rustfmt::skip]
#[allow(clippy::all)]
pub mod v3electionpb;

/// Jangada's own services, for standby clusters and for quotas.
#[rustfmt::skip]
#[allow(clippy::all)]
pub mod jangadapb;

/// The standard health service of gRPC.
#[rustfmt::skip]
#[allow(clippy::all)]
#[path = "grpc.health.v1.rs"]
pub mod health;

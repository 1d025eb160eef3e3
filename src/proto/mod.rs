//! The messages of `proto/`, as prost generates them. `tests/protos` updates the generated code.
//!
//! The log stores transactions as the protobuf messages that clients send, and snapshots store keys
//! as [`mvccpb::KeyValue`]. The field numbers are therefore also part of the on-disk format.

#![allow(missing_docs, unreachable_pub, clippy::all)]

include!("generated/packages.rs");

/// The encoded `FileDescriptorSet` of all proto files.
pub(crate) const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

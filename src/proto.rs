//! The messages of `proto/`, as prost generates them.
//!
//! The log holds transactions in the form in which clients send them, and snapshots hold keys as
//! [`mvccpb::KeyValue`]. So field numbers are a format on disk, too.

#![allow(missing_docs, unreachable_pub, clippy::all)]

include!(concat!(env!("OUT_DIR"), "/proto.rs"));

/// The encoded `FileDescriptorSet` of all files.
pub(crate) const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

//! Tests all of storage together, with a server on a disk that loses unsynced data.
//!
//! A [`Server`](server::Server) executes [`StorageEvent`](server::StorageEvent)s on a
//! [`CrashDisk`](super::CrashDisk). An [`ExpectedState`](model::ExpectedState) has the state that
//! recovery must find. A crash during an event may leave the state before it or one of its
//! intermediate states.

mod corruption_tests;
mod crash_tests;
mod model;
mod salvage_tests;
mod scripts;
mod server;
mod upgrade_tests;

use bytes::Bytes;

use super::ServerIdentity;
use crate::types::{
    ClusterId, Command, Configuration, Entry, EntryBuilder, EntryKind, Index, NodeId, Revision,
    SnapshotMeta, Term,
};

/// A header and four blocks, so that logs roll often.
const SEGMENT_BYTES: u64 = 5 * 4096;
const CLUSTER: ClusterId = ClusterId(22);
const IDENTITY: ServerIdentity = ServerIdentity { node: NodeId(11), cluster: Some(CLUSTER) };

fn meta(index: u64, term: u64) -> SnapshotMeta {
    SnapshotMeta {
        index: Index(index),
        term: Term(term),
        revision: Revision(index),
        configuration: Configuration::default(),
    }
}

fn entry(index: u64, term: u64, value_bytes: usize) -> Entry {
    let mut builder = EntryBuilder::new(EntryKind::Commands, value_bytes);
    let value = Bytes::from(vec![index as u8 ^ term as u8; value_bytes]);
    builder.push(&Command::Set { key: Bytes::from_static(b"key"), value });
    builder.seal(Index(index), Term(term))
}

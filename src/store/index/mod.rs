//! The data structures that find a version (one value of a key, or its delete): by key, in key
//! order, and by revision.
//!
//! Each consists of many small parts, so that growing it never copies enough data to pause the
//! server.
//!
//! | file | what it does |
//! |---|---|
//! | `key_table` | finds a key by its hash |
//! | `sorted_index`, `key_hints` | keep the keys in order, for ranges |
//! | `index_builder` | builds the sorted index in one pass, after a recovery has loaded the keys |
//! | `block_deque` | holds all versions in the order of their revisions, for watches |
//! | `event_index` | finds the events of a range of keys within a block of that queue |
//! | `prefetch` | loads the memory of the next keys into the CPU's cache |

pub(super) mod block_deque;
pub(super) mod event_index;
pub(super) mod index_builder;
pub(super) mod key_hints;
pub(super) mod key_table;
pub(super) mod prefetch;
pub(super) mod sorted_index;

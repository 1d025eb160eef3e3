//! NEW FOLDER

pub(super) mod prefetch;
pub(super) mod event_index;
pub(super) mod block_deque;
pub(super) mod index_builder;
pub(super) mod key_hints;
pub(super) mod sorted_index;
pub(super) mod key_table;

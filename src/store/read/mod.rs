//! Reads the store without changing it. A long read pauses after a bounded amount of work, so that
//! writes continue meanwhile.
//!
//! | file | what it does |
//! |---|---|
//! | `read_handle` | gives other modules access to the reads, but not to the writes |
//! | `range`, `range_results` | serve etcd's `Range`, with its filters and sort orders |
//! | `range_count`, `page_count_cache` | count the keys of a range at a past revision, and cache the count for a list's next page |
//! | `scan` | visits the keys of a range without collecting them |
//! | `view` | reads the whole store at one revision, for snapshots and backups |
//! | `watch_events`, `watch_resume` | read the events for a watch, and let it resume below the compacted revision |

pub(super) mod page_count_cache;
pub(super) mod range;
pub(super) mod range_count;
pub(super) mod range_results;
pub(super) mod read_handle;
pub(super) mod scan;
pub(super) mod view;
pub(super) mod watch_events;
pub(super) mod watch_resume;

//! NEW FOLDER

pub(super) mod watch_resume;
pub(super) mod watch_events;
pub(super) mod read_handle;
pub(super) mod view;
pub(super) mod scan;
pub(super) mod page_count_cache;
pub(super) mod range_count;
pub(super) mod range_results;
pub(super) mod range;

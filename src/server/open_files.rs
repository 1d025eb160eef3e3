//! Keeps the clients' connections from taking the file descriptors that the server needs.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::service::Limits;

/// The descriptors for the disk, the peers, the metrics and the executors.
const RESERVED: u64 = 512;

/// Raises the limit of open files as far as the process may. Returns the most connections that each
/// executor may have, if its memory allows `wanted`.
pub(super) fn max_connections(wanted: usize, executors: usize) -> usize {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If the limit cannot be raised, the current one counts.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let Some(files) = getrlimit(Resource::Nofile).current else { return wanted };
    let connections = connections_within(files, executors);
    if connections < Limits::MIN_CONNECTIONS {
        tracing::warn!(
            files,
            connections,
            "few files may be open, so few clients can connect; raise the limit (ulimit -n)"
        );
    }
    connections.min(wanted)
}

fn connections_within(files: u64, executors: usize) -> usize {
    let for_clients = usize::try_from(files.saturating_sub(RESERVED)).unwrap_or(usize::MAX);
    (for_clients / executors).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executors_divide_what_the_server_itself_does_not_need() {
        assert_eq!(connections_within(1024, 2), 256);
        assert_eq!(connections_within(100, 2), 1);
    }
}

//! Limits the number of client connections, so that they cannot use up the file descriptors that
//! the server itself needs.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::service::ClientLimits;

/// The descriptors reserved for the server: 32 files of the data directory, six connections with
/// each of eight peers, and the listeners, DNS lookups and metrics scrapes.
const SERVER_FILES: usize = 102;
/// The file descriptors reserved for each executor (event-loop thread). They cover its io_uring
/// rings, and two client connections that are open in excess of the connection limit.
const EXECUTOR_FILES: usize = 8;
/// The largest number of executors (event-loop threads) that a server runs unless `shards` is set.
/// File descriptors are always reserved for at least this many executors, so that moving to a
/// machine with more cores does not lower the limit on client connections.
const MAX_DEFAULT_EXECUTORS: usize = 8;
/// The number of file descriptors withheld from client connections if the open-file limit is high.
/// Unlike the minimum reserve, it also suffices for a cluster of 32 members and for connection
/// floods on the peer and metrics ports. It is capped at an eighth of the open-file limit.
const LARGE_RESERVE_FILES: usize = 512;

/// Raises the open-file limit as far as the process may, and returns the maximum number of client
/// connections within it. The result is at most `wanted`, the number that the memory limit allows.
pub(crate) fn max_connections(wanted: usize, executors: usize) -> usize {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If the limit cannot be raised, the current limit applies.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let Some(files) = getrlimit(Resource::Nofile).current else { return wanted };
    let connections = connections_within(usize::try_from(files).unwrap_or(usize::MAX), executors);
    if connections < ClientLimits::MIN_CONNECTIONS {
        tracing::warn!(
            files,
            connections,
            "few files may be open, so few clients can connect; raise the limit (ulimit -n)"
        );
    }
    connections.min(wanted)
}

/// Returns how many client connections fit into a limit of `files` descriptors, after the server's
/// own reserve. The result is at least 1.
fn connections_within(files: usize, executors: usize) -> usize {
    let needed = SERVER_FILES + EXECUTOR_FILES * executors.max(MAX_DEFAULT_EXECUTORS);
    files.saturating_sub(needed.max(LARGE_RESERVE_FILES.min(files / 8))).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_the_server_does_not_need_with_any_usual_number_of_executors() {
        for executors in 1..=MAX_DEFAULT_EXECUTORS {
            let connections = [100, 1024, 2048, 65_536].map(|it| connections_within(it, executors));
            assert_eq!(connections, [1, 858, 1792, 65_024]);
        }
        assert_eq!(connections_within(1024, 64), 410);
    }
}

//! Reads the memory use of servers from `/proc`.

use std::fs;

use crate::cluster::Cluster;

/// Returns the resident memory of each member.
pub fn resident_mib(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| resident_bytes(node.id()) >> 20).collect()
}

/// Returns the resident memory of a process.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// Returns the size in the `field` of `/proc/PID/status`, in bytes.
pub fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let resident = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = resident.and_then(|text| text.trim().strip_suffix(" kB")).expect("Linux tells it");
    kib.parse::<u64>().expect("a number") << 10
}

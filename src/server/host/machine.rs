//! Finds the memory and the cores that this process may use, and reads the system's randomness and
//! clock.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::libc::SYS_sched_setaffinity;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use rustix::process::{Resource, getrlimit};
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::system::sysinfo;

use super::seccomp;
use crate::runtime;

/// Returns the smallest of the machine's memory, the process's resource limits and its cgroup
/// limits, in bytes, with the name of that limit.
fn available_memory() -> (u64, String) {
    let system = sysinfo();
    let machine = (system.totalram * u64::from(system.mem_unit), "the machine's memory".to_owned());
    let rlimits = [(Resource::As, "RLIMIT_AS"), (Resource::Data, "RLIMIT_DATA")]
        .map(|(resource, name)| Some((getrlimit(resource).current?, name.to_owned())));
    let cgroup = cgroup_limit(|path| fs::read_to_string(path).unwrap_or_default())
        .map(|(bytes, file)| (bytes, file.display().to_string()));
    rlimits.into_iter().chain([cgroup]).flatten().fold(machine, Ord::min)
}

/// Returns the effective memory limit for a value of `max-memory-bytes`. The value 0 means 3/4 of
/// the available memory.
pub fn memory_limit_bytes(setting: usize) -> usize {
    memory_limit(setting).0
}

/// Logs the effective memory limit for a value of `max-memory-bytes`, and where that limit comes
/// from.
pub fn log_memory_limit(setting: usize) {
    let (max_memory_bytes, source) = memory_limit(setting);
    tracing::info!(max_memory_bytes, source, "the memory limit is {} MiB", max_memory_bytes >> 20);
}

/// Returns the effective memory limit in bytes, and a description of where it comes from.
fn memory_limit(setting: usize) -> (usize, String) {
    if setting != 0 {
        return (setting, "the setting max-memory-bytes".to_owned());
    }
    let (bytes, name) = available_memory();
    (bytes as usize / 4 * 3, format!("3/4 of {name} ({} MiB)", bytes >> 20))
}

/// Pins this thread to the `executor`th core of its affinity mask, if the mask has exactly one core
/// for each executor. Otherwise, as under a CPU quota, does nothing, because the kernel then
/// schedules the executors better.
pub(crate) fn pin(executor: usize, executors: usize) -> nix::Result<()> {
    let mask = sched_getaffinity(Pid::from_raw(0))?;
    let cores: Vec<_> =
        (0..CpuSet::count()).filter(|core| mask.is_set(*core) == Ok(true)).collect();
    if cores.len() != executors {
        return Ok(());
    }
    if !seccomp::survives(&[SYS_sched_setaffinity])? {
        return Err(Errno::EPERM);
    }
    runtime::pin(cores[executor])
}

/// Returns the smallest memory limit among the process's cgroups and their ancestors, and the file
/// that sets it.
fn cgroup_limit(read: impl Fn(&Path) -> String) -> Option<(u64, PathBuf)> {
    let mounts = read("/proc/self/mountinfo".as_ref());
    let mut limits = Vec::new();
    for line in read("/proc/self/cgroup".as_ref()).lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        // cgroup v2 has a single line, with an empty list of controllers.
        let (filesystem, usual_mount) = match controllers {
            "" => ("cgroup2", "/sys/fs/cgroup"),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                ("cgroup", "/sys/fs/cgroup/memory")
            }
            _ => continue,
        };

        let mounts = mounts_of(&mounts, filesystem).chain([("/", usual_mount)]);
        for dir in mounts.flat_map(|(root, mount)| directories(group, root, mount)) {
            for name in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
                let file = dir.join(name);
                limits.extend(read(&file).trim().parse::<u64>().map(|bytes| (bytes, file)));
            }

            // In cgroup v1, `memory.stat` also has the limit inherited from ancestors that a
            // container cannot see.
            let file = dir.join("memory.stat");
            let stat = read(&file);
            let inherited = stat
                .lines()
                .find_map(|stat_line| stat_line.strip_prefix("hierarchical_memory_limit "));
            limits.extend(inherited.and_then(|bytes| Some((bytes.parse().ok()?, file))));
        }
    }
    limits.into_iter().min_by_key(|(bytes, _)| *bytes)
}

/// Returns the root and the mount point of each mount of `filesystem`; see proc_pid_mountinfo(5).
fn mounts_of<'a>(mounts: &'a str, filesystem: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    mounts.lines().filter_map(move |line| {
        let (mount, source) = line.split_once(" - ")?;
        let mut fields = mount.split(' ').skip(3);
        fields.next().zip(fields.next()).filter(|_| source.split(' ').next() == Some(filesystem))
    })
}

/// Returns the directories of the cgroup `group` and its ancestors, given that the cgroup `root` is
/// mounted at `mount`.
fn directories(group: &str, root: &str, mount: &str) -> Vec<PathBuf> {
    let below = Path::new(group).strip_prefix(root).into_iter().flat_map(Path::ancestors);
    below.map(|group| Path::new(mount).join(group)).collect()
}

/// Returns the wall clock, in Unix milliseconds.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0))
}

/// Returns an unpredictable random number, never 0.
pub(crate) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    let read = getrandom(&mut bytes, GetRandomFlags::empty());
    assert_eq!(read, Ok(8), "the system has no randomness");
    u64::from_le_bytes(bytes).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<(u64, PathBuf)> {
        let own = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        cgroup_limit(|path| {
            let file = own.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map_or_default(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn the_least_limit_of_nested_groups_counts() {
        let first = [
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712"),
            ("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "200"),
            ("/sys/fs/cgroup/memory/a/b/memory.limit_in_bytes", "300"),
            ("/sys/fs/cgroup/memory/other/memory.limit_in_bytes", "100"),
        ];
        let groups = "5:cpu:/other\n4:memory:/a/b\n0::/";
        assert_eq!(limit(groups, "", &first), Some((200, first[1].0.into())));
        let second =
            [("/sys/fs/cgroup/a/memory.high", "400"), ("/sys/fs/cgroup/a/b/memory.max", "max")];
        assert_eq!(limit("0::/a/b", "", &second), Some((400, second[0].0.into())));
        assert_eq!(limit("0::/c", "", &second), None);
    }

    #[test]
    fn a_container_sees_only_a_part_of_the_hierarchy() {
        let groups = "4:cpu,memory:/docker/1/inner";
        let mounts = "40 30 0:35 /docker/1 /cg ro master:9 - cgroup cgroup rw,cpu,memory";
        let own = ("/cg/inner/memory.limit_in_bytes", "7");
        assert_eq!(limit(groups, mounts, &[own]), Some((7, own.0.into())));
        let stat = ("/cg/memory.stat", "cache 1\nhierarchical_memory_limit 8");
        assert_eq!(limit(groups, mounts, &[stat]), Some((8, stat.0.into())));
    }
}

//! Finds the memory and the cores that this process may use, and reads the system's randomness.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use rustix::process::{Resource, getrlimit};
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::system::sysinfo;

/// Returns the least of the machine's memory, the process's resource limits and the limits of its
/// control groups.
pub(crate) fn memory_bytes() -> usize {
    let system = sysinfo();
    let machine_bytes = system.totalram as usize * system.mem_unit as usize;
    let rlimits = [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current);
    let cgroup = cgroup_limit(|path| fs::read_to_string(path).unwrap_or_default());
    let limits = rlimits.into_iter().chain([cgroup]).flatten();
    limits.flat_map(usize::try_from).fold(machine_bytes, usize::min)
}

/// Returns the limit that a value of `max-memory-bytes` stands for.
pub fn memory_limit_bytes(setting: usize) -> usize {
    if setting == 0 { memory_bytes() / 4 * 3 } else { setting }
}

/// Pins this thread to the `executor`th core of its affinity mask, if the mask has one core for
/// each executor. Otherwise, as under a CPU quota, the kernel places the executors better.
pub(crate) fn pin(executor: usize, executors: usize) -> nix::Result<()> {
    let this_thread = Pid::from_raw(0);
    let mask = sched_getaffinity(this_thread)?;
    let cores: Vec<_> =
        (0..CpuSet::count()).filter(|core| mask.is_set(*core) == Ok(true)).collect();
    if cores.len() != executors {
        return Ok(());
    }
    let mut own = CpuSet::new();
    own.set(cores[executor])?;
    sched_setaffinity(this_thread, &own)
}

/// Returns the least memory limit of the process's control groups and their ancestors.
fn cgroup_limit(read: impl Fn(&Path) -> String) -> Option<u64> {
    let mounts = read("/proc/self/mountinfo".as_ref());
    let mut limits = Vec::new();
    for line in read("/proc/self/cgroup".as_ref()).lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        // Version 2 has one line, without controllers.
        let (filesystem, usual_mount) = match controllers {
            "" => ("cgroup2", "/sys/fs/cgroup"),
            _ if controllers.split(',').any(|it| it == "memory") => {
                ("cgroup", "/sys/fs/cgroup/memory")
            }
            _ => continue,
        };
        let mounts = mounts_of(&mounts, filesystem).chain([("/", usual_mount)]);
        for dir in mounts.flat_map(|(root, mount)| directories(group, root, mount)) {
            for file in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
                limits.extend(read(&dir.join(file)).trim().parse::<u64>());
            }
            // Version 1 also reports the limit of ancestors that a container cannot see.
            let stat = read(&dir.join("memory.stat"));
            let inherited =
                stat.lines().find_map(|it| it.strip_prefix("hierarchical_memory_limit "));
            limits.extend(inherited.and_then(|bytes| bytes.parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

/// Returns the root and the mount point of each mount of `filesystem`; see proc_pid_mountinfo(5).
fn mounts_of<'a>(mounts: &'a str, filesystem: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    mounts.lines().filter_map(move |line| {
        let (mount, source) = line.split_once(" - ")?;
        let mut fields = mount.split(' ').skip(3);
        fields.next().zip(fields.next()).filter(|_| source.split(' ').next() == Some(filesystem))
    })
}

/// Returns the directories of `group` and its ancestors, if the group `root` is mounted at `mount`.
fn directories(group: &str, root: &str, mount: &str) -> Vec<PathBuf> {
    let below = Path::new(group).strip_prefix(root).into_iter().flat_map(Path::ancestors);
    below.map(|group| Path::new(mount).join(group)).collect()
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

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let own = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        cgroup_limit(|path| {
            let file = own.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| format!("{text}\n")).unwrap_or_default()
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
        assert_eq!(limit("5:cpu:/other\n4:memory:/a/b\n0::/", "", &first), Some(200));
        let second =
            [("/sys/fs/cgroup/a/memory.high", "400"), ("/sys/fs/cgroup/a/b/memory.max", "max")];
        assert_eq!(limit("0::/a/b", "", &second), Some(400));
        assert_eq!(limit("0::/c", "", &second), None);
    }

    #[test]
    fn a_container_sees_only_a_part_of_the_hierarchy() {
        let groups = "4:cpu,memory:/docker/1/inner";
        let mounts = "40 30 0:35 /docker/1 /cg ro master:9 - cgroup cgroup rw,cpu,memory";
        assert_eq!(limit(groups, mounts, &[("/cg/inner/memory.limit_in_bytes", "7")]), Some(7));
        let stat = ("/cg/memory.stat", "cache 1\nhierarchical_memory_limit 8");
        assert_eq!(limit(groups, mounts, &[stat]), Some(8));
    }
}

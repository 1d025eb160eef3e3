//! Finds and kills all processes of a *job* (a child command and its descendants), whichever
//! process group or session they are in.
//!
//! `timeout`, `setsid` and shells with job control start their own groups, which a signal to the
//! job's group misses. Linux cannot signal a tree of processes, so this module reads `/proc`. If
//! the `/proc` of this PID namespace is not mounted, it finds nothing.

use std::collections::HashSet;
use std::fs;

use rustix::process::{Pid, Signal, getpid, kill_process};

/// A process, as described by `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessEntry {
    pub(super) id: Pid,
    /// `None` if the parent is outside this PID namespace. The same holds for `group`.
    pub(super) parent: Option<Pid>,
    pub(super) group: Option<Pid>,
}

impl ProcessEntry {
    /// Parses `ID (NAME) STATE PARENT GROUP ...`. The name may contain any bytes, including `)`.
    fn parse(id: Pid, stat: &[u8]) -> Option<ProcessEntry> {
        let after_name = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        let mut numbers = after_name.split_whitespace().skip(1).map(str::parse::<u32>);
        let mut next_id = || Some(Pid::from_raw(numbers.next()?.ok()?.cast_signed()));
        Some(ProcessEntry { id, parent: next_id()?, group: next_id()? })
    }

    /// Returns whether the process was started with the environment variable `variable`, given as
    /// `NAME=VALUE`.
    pub(super) fn has_variable(&self, variable: &[u8]) -> bool {
        let variables = fs::read(format!("/proc/{}/environ", self.id.as_raw_nonzero()));
        variables.is_ok_and(|all| all.split(|byte| *byte == 0).any(|entry| entry == variable))
    }
}

/// Returns the processes that satisfy `is_root`, and all their descendants. Parents come first.
pub(super) fn find(is_root: impl Fn(&ProcessEntry) -> bool) -> Vec<Pid> {
    let (mut selected, mut others): (Vec<_>, Vec<_>) =
        process_table().into_iter().partition(is_root);

    let mut generation = 0..selected.len();
    while !generation.is_empty() {
        let parents: HashSet<Pid> =
            selected[generation.clone()].iter().map(|process| process.id).collect();
        selected.extend(
            others.extract_if(.., |process| process.parent.is_some_and(|id| parents.contains(&id))),
        );
        generation = generation.end..selected.len();
    }
    selected.iter().map(|process| process.id).collect()
}

/// Kills the processes that [`find`] returns.
///
/// First stops them all with SIGSTOP, and searches again until no new one appears. Otherwise a
/// process could fork after the search, and the children of a killed process would be reparented
/// and missed.
pub(super) fn kill(is_root: impl Fn(&ProcessEntry) -> bool) {
    let mut stopped = HashSet::new();
    loop {
        let known = stopped.len();
        for id in find(&is_root) {
            if !stopped.contains(&id) && kill_process(id, Signal::STOP).is_ok() {
                stopped.insert(id);
            }
        }
        if stopped.len() == known {
            break;
        }
    }
    for id in stopped {
        let _ = kill_process(id, Signal::KILL);
    }
}

/// Returns all processes except this one.
fn process_table() -> Vec<ProcessEntry> {
    let own = getpid();
    let id_in = |name: &str| Pid::from_raw(name.parse::<u32>().ok()?.cast_signed());

    // Give up if `/proc` belongs to another PID namespace, because its ids would name other
    // processes in this one.
    let listed_as = fs::read_link("/proc/self").ok().and_then(|link| id_in(link.to_str()?));
    if listed_as != Some(own) {
        return Vec::new();
    }

    let read = |entry: fs::DirEntry| {
        let id = id_in(entry.file_name().to_str()?).filter(|id| *id != own)?;
        ProcessEntry::parse(id, &fs::read(entry.path().join("stat")).ok()?)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_process_cannot_pass_for_its_parent() {
        let id = Pid::from_raw(9).unwrap();
        let expected = ProcessEntry { id, parent: Pid::from_raw(7), group: None };
        assert_eq!(ProcessEntry::parse(id, b"9 (a) S 1 1 \xff) R 7 0 0 -1\n"), Some(expected));
    }
}

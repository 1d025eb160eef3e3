//! Removes the oldest backups of a series: `mokv snapshot save --keep`.
//!
//! A series consists of the backups of one cluster in one directory whose names differ only in
//! their runs of digits. A long run is taken as a date, and must have the same length in all names:
//! `202701` and `2027010913` come from different schedules. A cluster that has lost its data gets a
//! new id, so its saves never remove the backups of its predecessor.
//!
//! Several hosts may save into one directory at the same time, without a shared lock. They all rank
//! the backups in the same order: by revision, then by modification time. Each host removes a
//! backup only if it sees at least `--keep` backups of a higher rank. So no host ever removes one
//! of the highest-ranked backups.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirEntry, File};
use std::io;
use std::path::Path;
use std::time::SystemTime;

use crate::backup::BackupLabel;
use crate::cli::exit::{CliError, note, warning};
use crate::cli::file::{self, directory_of, with_path};
use crate::cli::quoting::display_name;

/// A run of at least this many digits counts as a date, whose length must match. A shorter run may
/// be a counter, which can gain a digit.
const MIN_DATE_DIGITS: usize = 6;

/// A backup file in the directory. The derived order ranks backups by revision first, so a wrong
/// clock can affect only the order of backups with the same revision.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BackupFileRank {
    revision: u64,
    modified: SystemTime,
    name: OsString,
    cluster: String,
}

#[derive(Default)]
struct RotationPlan<'a> {
    removed: Vec<&'a BackupFileRank>,
    /// Backups that resemble the new one, but that `--keep` neither counts nor removes, such as one
    /// with a similar name from another cluster. Each comes with the reason, for a warning that the
    /// operator must remove them by hand.
    uncounted: Vec<(&'a BackupFileRank, &'static str)>,
}

/// Removes the oldest backups that have the same cluster and the same name pattern as the new
/// backup at `path`, so that `keep` of them remain. Prints the names of the removed files.
pub(super) fn remove_older(path: &Path, keep: usize) -> Result<(), CliError> {
    let dir = directory_of(path);
    let backups = list_backups(dir).map_err(|error| with_path(dir, error))?;
    // If the new backup is gone, a concurrent later save has removed it, and the older ones with
    // it.
    let Some(new) = backups.iter().find(|backup| Some(&*backup.name) == path.file_name()) else {
        return Ok(());
    };

    let RotationPlan { removed, uncounted } = plan(&backups, new, keep);
    if let Some((example, reason)) = uncounted.iter().max() {
        let count = uncounted.len();
        let example = display_name(path.with_file_name(&example.name));
        warning!(
            "--keep has not counted {count} other backups, such as {example}, {reason}; \
             remove those that you no longer need"
        );
    }

    for backup in removed {
        let path = path.with_file_name(&backup.name);
        match fs::remove_file(&path) {
            Ok(()) => note!("removed {}", display_name(&path)),
            // A concurrent save has already removed the file.
            Err(_) if !path.exists() => {}
            Err(error) => {
                return Err(with_path(&path, format!("--keep cannot remove it: {error}")));
            }
        }
    }
    Ok(())
}

/// Selects the old backups to remove after `new` was saved, so that `keep` remain. Only backups of
/// the same cluster whose file names differ just in their digits are candidates. Also returns the
/// backups to warn about: those that meet only one of these conditions, and older files with a
/// higher revision than `new`.
fn plan<'a>(backups: &'a [BackupFileRank], new: &BackupFileRank, keep: usize) -> RotationPlan<'a> {
    let mut plan = RotationPlan::default();
    let mut series = Vec::new();
    for backup in backups {
        let is_named_alike = name_pattern(&backup.name) == name_pattern(&new.name);
        let reason = match (backup.cluster == new.cluster, is_named_alike) {
            (false, false) => continue,
            (false, true) => "which is of another cluster",
            (true, false) => {
                "whose name differs in more than its digits, or has a date of another length"
            }
            // An older file with a higher revision means that the cluster has since gone back to an
            // earlier state. Leave such files out. `--keep` retains the highest revisions, so it
            // would otherwise keep them and remove all backups made since.
            (true, true) if backup.revision > new.revision && backup.modified < new.modified => {
                "which has a higher revision"
            }
            (true, true) => {
                series.push(backup);
                continue;
            }
        };
        plan.uncounted.push((backup, reason));
    }

    // `series` has the backups of this cluster whose names match the new one. Sort them by revision
    // and then by time, and spare the last `keep`; the rest are removed. Also spare any that sorts
    // after the new backup or was written after it, as by a concurrent save.
    series.sort_unstable();
    series.truncate(series.len().saturating_sub(keep));
    series.retain(|backup| *backup < new && backup.modified <= new.modified);
    RotationPlan { removed: series, ..plan }
}

/// Replaces the digits in a file name by zeros, so that `--keep` can match backups whose names
/// differ only in a counter or a date. A short run of digits becomes one `0`, so `db-9` matches
/// `db-10`. A run of at least `MIN_DATE_DIGITS` keeps its length, so the monthly `202701` does not
/// match the hourly `2027010913`.
fn name_pattern(name: &OsStr) -> Vec<u8> {
    let runs = name.as_encoded_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    let pattern_of = |run: &[u8]| {
        let byte = if run[0].is_ascii_digit() { b'0' } else { run[0] };
        let len = if run.len() >= MIN_DATE_DIGITS { run.len() } else { 1 };
        std::iter::repeat_n(byte, len)
    };
    runs.flat_map(pattern_of).collect()
}

fn list_backups(dir: &Path) -> io::Result<Vec<BackupFileRank>> {
    let mut backups = Vec::new();
    for entry in fs::read_dir(dir)? {
        backups.extend(read_backup_file(&entry?));
    }
    Ok(backups)
}

/// Reads the cluster and the revision of a backup file. Returns `None` for any other entry, for a
/// file that a save is still writing or has set aside, and for a file that was just removed.
fn read_backup_file(entry: &DirEntry) -> Option<BackupFileRank> {
    let name = entry.file_name();
    let metadata = entry.metadata().ok()?;
    if !metadata.is_file() || file::is_part_or_kept(&name) {
        return None;
    }

    let label = BackupLabel::read(File::open(entry.path()).ok()?).ok()?;
    let BackupLabel { cluster, revision, has_hash, .. } = label;
    has_hash.then_some(BackupFileRank {
        revision,
        modified: metadata.modified().ok()?,
        name,
        cluster,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn saved(name: &str, revision: u64, second: u64) -> BackupFileRank {
        let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        BackupFileRank { revision, modified, name: name.into(), cluster: "a".to_owned() }
    }

    /// Plans the rotation after the last of `backups` was saved. Returns the removed names and the
    /// uncounted names.
    fn outcome(backups: &[BackupFileRank], keep: usize) -> [Vec<&str>; 2] {
        let RotationPlan { removed, uncounted } = plan(backups, backups.last().unwrap(), keep);
        let uncounted = uncounted.into_iter().map(|(backup, _)| backup).collect();
        [removed, uncounted]
            .map(|list_backups| list_backups.iter().map(|it| it.name.to_str().unwrap()).collect())
    }

    #[test]
    fn names_of_a_series_differ_only_in_their_runs_of_digits() {
        for (first, second, are_alike) in [
            ("9.mokv", "10.mokv", true),
            ("2026-12-31T23:59", "2027-01-01T00:00", true),
            ("k8s-mokv-backup-29989620.mokv", "k8s-mokv-backup-29991060.mokv", true),
            ("build-9.mokv", "build-99999.mokv", true),
            ("shop-2026123123.mokv", "shop-2027010100.mokv", true),
            ("20270108-host9", "20270109-host10", true),
            ("shop-2027.mokv", "shop-202701.mokv", false),
            ("shop-202701.mokv", "shop-20270108.mokv", false),
            ("shop-20270108.mokv", "shop-2027010913.mokv", false),
            ("daily-1.mokv", "hourly-1.mokv", false),
            ("2027-01-08.mokv", "2027-01-08-13.mokv", false),
            ("1.mokv", "1-before-upgrade.mokv", false),
            ("a.mokv", "a1.mokv", false),
        ] {
            assert_eq!(
                name_pattern(first.as_ref()) == name_pattern(second.as_ref()),
                are_alike,
                "{first}"
            );
        }
    }

    #[test]
    fn concurrent_saves_keep_the_highest_ranks_whatever_each_sees() {
        let all = || [("1", 5, 1), ("2", 5, 3), ("3", 5, 3), ("4", 6, 2), ("5", 7, 4)];
        for (keep, seen) in (1..=4).flat_map(|keep| (1..32).map(move |seen| (keep, seen))) {
            let visible = all().into_iter().enumerate().filter(|(at, _)| seen >> at & 1 == 1);
            let backups = Vec::from_iter(visible.map(|(_, it)| saved(it.0, it.1, it.2)));
            for new in &backups {
                for removed in plan(&backups, new, keep).removed {
                    assert!(all()[..5 - keep].iter().any(|it| removed.name == it.0), "{removed:?}");
                    assert!(removed.name != new.name && removed.modified <= new.modified);
                }
            }
        }
    }

    #[test]
    fn a_rolled_back_store_keeps_backups_with_higher_revisions() {
        let backups = [saved("1", 90, 1), saved("2", 99, 2), saved("3", 5, 3), saved("4", 6, 4)];
        assert_eq!(outcome(&backups, 2), [vec![], vec!["1", "2"]]);
        assert_eq!(outcome(&backups, 1), [vec!["3"], vec!["1", "2"]]);
    }

    #[test]
    fn a_backup_with_a_wrong_time_stays_and_evicts_no_later_one() {
        let backups = [saved("1", 1, 99), saved("2", 2, 2), saved("3", 3, 3), saved("4", 4, 4)];
        assert_eq!(outcome(&backups, 2), [vec!["2"], vec![]]);
    }

    #[test]
    fn another_cluster_is_named_only_if_it_has_the_names_of_the_series() {
        let foreign = |name| BackupFileRank { cluster: "b".to_owned(), ..saved(name, 1, 1) };
        let backups = [foreign("a-1"), foreign("b-1"), saved("a-2", 2, 2)];
        assert_eq!(outcome(&backups, 1), [vec![], vec!["a-1"]]);
    }
}

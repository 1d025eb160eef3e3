//! Holds the rules for a data directory in which release 0.3.0 may have run last.
//!
//! That release ignores files of etcd that are older than its last start, and records nothing about them. So the
//! times of files count here, and nowhere else.

use std::io;

use super::files::{Durable, EtcdFiles, Files};
use super::layout;
use crate::storage::FileName;

/// The traces of release 0.3.0 in a directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Legacy {
    /// It has taken the restore of `etcdutl` over, or ignored it.
    pub(super) has_imported: bool,
    /// It has begun to force a cluster, and left a backup for that.
    pub(super) has_forced_backup: bool,
    /// A later release has marked the end of the log.
    has_log_end: bool,
}

/// The meaning of a restore of `etcdutl` that no member has taken over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestoreAge {
    /// It replaces any other data.
    New,
    /// Release 0.3.0 has run since, and ignored it.
    Ignored,
    /// A copy may have changed the times, or a downgrade may have ignored it.
    Unknown,
}

impl Legacy {
    /// Reads the traces. `names` are the files in the member's home.
    pub(super) fn read(
        files: &impl Files,
        names: &[String],
        etcd: Option<EtcdFiles>,
    ) -> io::Result<Legacy> {
        Ok(Legacy {
            has_imported: etcd.is_some_and(|etcd| etcd.is_restored)
                && files.read_mark(layout::TAKEN_OVER_EARLIER)?.is_some_and(|text| text.is_empty()),
            has_forced_backup: names.iter().any(|name| name == layout::FORCED_BACKUP),
            has_log_end: names.contains(&FileName::LogEnd.to_string()),
        })
    }

    /// Returns whether the files of a used etcd precede the last start, so that this has imported or ignored them.
    pub(super) fn has_seen(etcd: EtcdFiles) -> bool {
        !etcd.is_newer
    }

    /// Judges a restore beside data at the top of the directory. Only later releases keep a record of imports.
    pub(super) fn restore_age(self, etcd: EtcdFiles, has_record: bool) -> RestoreAge {
        let is_upgraded = has_record || self.has_log_end;
        if is_upgraded && (etcd.is_newer || !etcd.may_be_ignored) {
            RestoreAge::New
        } else if !is_upgraded && !etcd.is_newer {
            RestoreAge::Ignored
        } else {
            RestoreAge::Unknown
        }
    }
}

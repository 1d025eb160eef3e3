//! Determines which of etcd's known watch bugs a member has, from its version.
//!
//! The bugs were fixed in the order of this table. So a release that has one bug also has all bugs below it.
//!
//! | bug | fixed in | workaround |
//! |---|---|---|
//! | a requested progress overtakes events | 3.4.25, 3.5.8 | request none, and use the periodic notifications |
//! | a watch without events gets no progress | 3.4.31, 3.5.13 | end a history in [another way](super::history) |
//! | a watch with a full queue skips a compaction | 3.4.31, 3.5.13 | [detect the lag](super::lag) |
//! | a watch from the compacted revision lacks its deletes | 3.4.36, 3.5.18 | start one revision earlier |

use tonic::{Code, Status};

use crate::details::Details;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{RangeRequest, StatusRequest};
use crate::reason::Reason;
use crate::request::{Try, connect_etcd};

/// A member's release, classified by the earliest-fixed watch bug that it still has. It also has the bugs of all later variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Release {
    /// A proxy hides the version of this etcd, so it may have any bug.
    Unknown,
    EarlyProgress,
    SkippedCompaction,
    MissingDeletes,
    /// mökv, or an etcd with all fixes.
    Fixed,
}

impl Release {
    /// Asks a member for its release. Makes no call if it is known to run mökv.
    pub(super) async fn of(member: &Try) -> Result<Release, Status> {
        if member.is_mokv() {
            return Ok(Release::Fixed);
        }
        let request = member.request(StatusRequest {});
        match MaintenanceClient::new(member.channel.clone()).status(request).await {
            Ok(status) => Ok(Release::of_version(&status.get_ref().version)),
            // The affected releases of 3.4 and 3.5 return their status to any user, so a member that denies it has all fixes.
            Err(status) if Reason::of(&status) == Some(Reason::PermissionDenied) => {
                Ok(Release::Fixed)
            }
            Err(status)
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                Ok(Release::of_hidden(member).await)
            }
            Err(status) => Err(status),
        }
    }

    /// Distinguishes mökv from etcd behind a proxy that blocks the `Status` call. Both reject a read of an empty key, but only mökv's error has a reason code.
    async fn of_hidden(member: &Try) -> Release {
        let request = member.request(RangeRequest::default());
        match connect_etcd(member.channel.clone()).range(request).await {
            Err(status) if !Details::decode(status.details()).reason.is_empty() => Release::Fixed,
            _ => Release::Unknown,
        }
    }

    fn of_version(version: &str) -> Release {
        let numbers = version.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
        match Vec::from_iter(numbers)[..] {
            [3, 4, (36..), ..] | [3, 5, (18..), ..] | [3, (6..), ..] | [(4..), ..] => {
                Release::Fixed
            }
            [3, 4, (31..), ..] | [3, 5, (13..), ..] => Release::MissingDeletes,
            [3, 4, (25..), ..] | [3, 5, (8..), ..] => Release::SkippedCompaction,
            _ => Release::EarlyProgress,
        }
    }

    pub(super) fn sends_progress_early(self) -> bool {
        self <= Release::EarlyProgress
    }

    pub(super) fn withholds_progress(self) -> bool {
        self <= Release::SkippedCompaction
    }

    pub(super) fn skips_compactions(self) -> bool {
        self <= Release::SkippedCompaction
    }

    pub(super) fn omits_compacted_deletes(self) -> bool {
        self <= Release::MissingDeletes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fix_counts_from_the_release_that_has_it() {
        for (release, versions) in [
            (Release::EarlyProgress, &["3.3.27", "3.4.24", "3.5.7", "3.5", ""][..]),
            (Release::SkippedCompaction, &["3.4.25", "3.4.30", "3.5.8", "3.5.12"]),
            (Release::MissingDeletes, &["3.4.31", "3.4.35", "3.5.13", "3.5.17"]),
            (Release::Fixed, &["3.4.36", "3.5.18", "3.6.0-rc.1", "3.10.0", "4.0.0"]),
        ] {
            for version in versions {
                assert_eq!(Release::of_version(version), release, "{version}");
            }
        }
    }
}

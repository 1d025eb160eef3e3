//! Determines which of etcd's known watch bugs a member has, from its version.
//!
//! The bugs were fixed in the order of this table. So a release that has one bug also has all bugs
//! below it.
//!
//! | bug | fixed in | workaround |
//! |---|---|---|
//! | a requested progress overtakes events | 3.4.25, 3.5.8 | request none, and use the periodic notifications |
//! | a watch without events gets no progress | 3.4.31, 3.5.13 | end a history in [another way](super::history) |
//! | a watch with a full queue skips a compaction | 3.4.31, 3.5.13 | [detect the lag](super::lag) |
//! | a watch from the compacted revision lacks its deletes | 3.4.36, 3.5.18 | start one revision earlier |

use tonic::{Code, Status};

use crate::details::StatusDetails;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{RangeRequest, StatusRequest};
use crate::reason::ErrorReason;
use crate::request::{CallAttempt, etcd_kv_client};

/// A member's release, classified by the earliest-fixed watch bug that it still has. It also has
/// the bugs of all later variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EtcdRelease {
    /// A proxy hides the version of this etcd, so it may have any bug.
    Unknown,
    EarlyProgress,
    SkippedCompaction,
    MissingDeletes,
    /// mökv, or an etcd with all fixes.
    Fixed,
}

impl EtcdRelease {
    /// Asks a member for its release. Makes no call if it is known to run mökv.
    pub(super) async fn detect(member: &CallAttempt) -> Result<EtcdRelease, Status> {
        if member.is_mokv() {
            return Ok(EtcdRelease::Fixed);
        }
        let request = member.request(StatusRequest {});
        match MaintenanceClient::new(member.channel.clone()).status(request).await {
            Ok(status) => Ok(EtcdRelease::from_version(&status.get_ref().version)),
            // The affected releases of 3.4 and 3.5 return their status to any user, so a member
            // that denies it has all fixes.
            Err(status) if ErrorReason::of(&status) == Some(ErrorReason::PermissionDenied) => {
                Ok(EtcdRelease::Fixed)
            }
            Err(status)
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                Ok(EtcdRelease::detect_behind_proxy(member).await)
            }
            Err(status) => Err(status),
        }
    }

    /// Distinguishes mökv from etcd behind a proxy that blocks the `Status` call. Both reject a
    /// read of an empty key, but only mökv's error has a reason code.
    async fn detect_behind_proxy(member: &CallAttempt) -> EtcdRelease {
        let request = member.request(RangeRequest::default());
        match etcd_kv_client(member.channel.clone()).range(request).await {
            Err(status) if !StatusDetails::decode(status.details()).reason.is_empty() => {
                EtcdRelease::Fixed
            }
            _ => EtcdRelease::Unknown,
        }
    }

    fn from_version(version: &str) -> EtcdRelease {
        let numbers = version.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
        match Vec::from_iter(numbers)[..] {
            [3, 4, (36..), ..] | [3, 5, (18..), ..] | [3, (6..), ..] | [(4..), ..] => {
                EtcdRelease::Fixed
            }
            [3, 4, (31..), ..] | [3, 5, (13..), ..] => EtcdRelease::MissingDeletes,
            [3, 4, (25..), ..] | [3, 5, (8..), ..] => EtcdRelease::SkippedCompaction,
            _ => EtcdRelease::EarlyProgress,
        }
    }

    pub(super) fn sends_progress_early(self) -> bool {
        self <= EtcdRelease::EarlyProgress
    }

    pub(super) fn withholds_progress(self) -> bool {
        self <= EtcdRelease::SkippedCompaction
    }

    pub(super) fn skips_compactions(self) -> bool {
        self <= EtcdRelease::SkippedCompaction
    }

    pub(super) fn omits_compacted_deletes(self) -> bool {
        self <= EtcdRelease::MissingDeletes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fix_counts_from_the_release_that_has_it() {
        for (release, versions) in [
            (EtcdRelease::EarlyProgress, &["3.3.27", "3.4.24", "3.5.7", "3.5", ""][..]),
            (EtcdRelease::SkippedCompaction, &["3.4.25", "3.4.30", "3.5.8", "3.5.12"]),
            (EtcdRelease::MissingDeletes, &["3.4.31", "3.4.35", "3.5.13", "3.5.17"]),
            (EtcdRelease::Fixed, &["3.4.36", "3.5.18", "3.6.0-rc.1", "3.10.0", "4.0.0"]),
        ] {
            for version in versions {
                assert_eq!(EtcdRelease::from_version(version), release, "{version}");
            }
        }
    }
}

//! Pins the error texts that released clients, commands and consoles compare against. Changing one
//! of them would break those programs.

use crate::replica::NotReadyReason;
use crate::service::{ApiFamily, Error, GrpcCode};
use crate::store::{AuthError, StoreError};

#[test]
fn errors_of_access_control_have_their_released_texts_and_reasons() {
    use AuthError::*;
    let failed = "authentication failed, invalid user ID or password";
    for (error, reason, text) in [
        (AuthFailed.into(), "AUTH_FAILED", failed),
        (OldAuthRevision.into(), "OLD_AUTH_REVISION", "revision of auth store is old"),
        (UserEmpty.into(), "USER_EMPTY", "user name is empty"),
        (InvalidAuthToken.into(), "INVALID_AUTH_TOKEN", "invalid auth token"),
        (PermissionDenied.into(), "PERMISSION_DENIED", "permission denied"),
        (Error::AuthNotEnabled, "AUTH_NOT_ENABLED", "authentication is not enabled"),
    ] {
        for status in [ApiFamily::Native, ApiFamily::Etcd].map(|api| Error::status(&error, api)) {
            assert_eq!((status.reason, status.message), (reason, format!("etcdserver: {text}")));
        }
    }
}

#[test]
fn released_clients_recognize_a_compacted_revision() {
    for status in [ApiFamily::Native, ApiFamily::Etcd]
        .map(|api| Error::from(StoreError::Compacted).status(api))
    {
        assert_eq!((status.code, status.reason), (GrpcCode::OutOfRange, "COMPACTED"));
        assert_eq!(status.message, "etcdserver: mvcc: required revision has been compacted");
    }
}

#[test]
fn released_commands_recognize_a_certificate_of_no_administrator() {
    let status = Error::NotAdmin.status(ApiFamily::Native);
    assert_eq!((status.code, status.reason), (GrpcCode::PermissionDenied, "NOT_ADMIN"));
    assert!(status.message.contains("--tls-admin-names"), "{status:?}");
}

#[test]
fn a_member_that_is_not_ready_and_a_pipeline_have_their_released_reasons() {
    let names: Vec<&str> = (0..).map_while(NotReadyReason::from_repr).map(Into::into).collect();
    let released = "STOPPING NOT_ADMITTED NO_LEADER DISK_FULL STALLED UNDELIVERED CATCHING_UP \
                    NOT_VOTING NO_MAJORITY RESTORED DISK_HUNG OUTDATED";
    assert_eq!(names.join(" "), released);
    assert_eq!(Error::RangeTooLarge(1).reason(), "RANGE_TOO_LARGE");
}

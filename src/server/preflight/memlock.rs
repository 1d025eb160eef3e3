//! Checks that the process may lock as much memory as glommio requires for the io_uring rings of
//! its executors (single-threaded event loops).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::PreflightCheck;

pub(super) const NAME: &str = "memlock";
/// The lockable memory that each executor needs. glommio does not start with less, even as root.
const KIB_PER_EXECUTOR: u64 = 512;

pub(super) fn check(executors: usize) -> PreflightCheck {
    let needed_kib = KIB_PER_EXECUTOR * executors as u64;
    // A process may raise its soft limit up to the hard limit. If that fails, the current soft
    // limit applies.
    let maximum = getrlimit(Resource::Memlock).maximum;
    let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    match getrlimit(Resource::Memlock).current.map(|bytes| bytes >> 10) {
        Some(kib) if kib < needed_kib => PreflightCheck::fail(
            NAME,
            format!(
                "the limit is {kib} KiB, and {needed_kib} KiB are needed ({KIB_PER_EXECUTOR} KiB an \
                 executor)"
            ),
            format!(
                "raise it (ulimit -l {needed_kib}, LimitMEMLOCK= in systemd, --ulimit memlock=-1 in \
                 Docker), or run fewer --shards"
            ),
        ),
        Some(kib) => PreflightCheck::ok(NAME, format!("limit is {kib} KiB")),
        None => PreflightCheck::ok(NAME, "limit is unlimited"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::CheckResult;
    use super::*;

    #[test]
    fn too_many_executors_fail_with_the_limit_that_they_need() {
        let Some(limit_bytes) = getrlimit(Resource::Memlock).maximum else { return };
        let enough = (limit_bytes >> 10) / KIB_PER_EXECUTOR;
        assert_eq!(check(enough as usize).outcome, CheckResult::Ok);
        let check = check(enough as usize + 1);
        assert_eq!(check.outcome, CheckResult::Fail);
        assert!(check.detail.ends_with("are needed (512 KiB an executor)"), "{check}");
        assert!(check.to_string().contains("ulimit -l"), "{check}");
    }
}

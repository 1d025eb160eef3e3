//! Implements etcd's HTTP pages `/version`, `/health`, `/livez` and `/readyz`.
//!
//! A page is a list of checks, and each check is a request that the service handles like a
//! client's. The HTTP transport loops: it gets a request from [`HealthPage::next_request`], makes
//! that call, and passes the result to [`HealthPage::record`]. Then it sends [`HealthPage::body`].

use serde_json::json;

use super::error::{ApiFamily, Error};
use super::methods::{Method, Request, Response};
use crate::backup::{ETCD_STORAGE_VERSION, ETCD_VERSION};
use crate::proto::etcdserverpb::{self as pb, AlarmType};
use crate::proto::mokv::v1;
use crate::replica::ServerRole;

const LIVEZ: &[PageCheck] = &[PageCheck::Responds];
const READYZ: &[PageCheck] = &[
    PageCheck::NoAlarm(AlarmType::Corrupt),
    PageCheck::StaleRead,
    PageCheck::LinearizableRead,
    PageCheck::Voter,
];

/// One request for a health page: its checks, and their results so far.
pub struct HealthPage {
    format: PageFormat,
    checks: Vec<PageCheck>,
    results: Vec<Result<(), Error>>,
}

/// The page's body: JSON for `/version` and `/health`, or the list of checks of `/livez` and
/// `/readyz`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageFormat {
    Version,
    Health,
    List { is_verbose: bool },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PageCheck {
    NoAlarm(AlarmType),
    /// A stale read, as a liveness check. It also passes while the member rejects calls, because
    /// restarting the member would not help.
    Responds,
    StaleRead,
    LinearizableRead,
    /// The member is ready to serve clients.
    Ready,
    /// The member is ready, and is not a learner.
    Voter,
}

impl HealthPage {
    /// The method under which the metrics count a request for a health page.
    pub const METHOD: Method = Method::HealthCheck;
    /// The time limit of a check.
    pub const TIMEOUT_MS: u64 = 5_000;

    /// Returns the page for a URL's path and query, or `None` if there is no such page.
    #[must_use]
    pub fn from_url(path: &str, query: &str) -> Option<HealthPage> {
        let options =
            || query.split('&').map(|option| option.split_once('=').unwrap_or((option, "")));
        let has = |name, value| options().any(|option| option == (name, value));
        let included = |all: &[PageCheck]| {
            all.iter().copied().filter(|check| !has("exclude", check.name())).collect()
        };
        let only =
            |all: &[PageCheck], name| Some(vec![*all.iter().find(|check| check.name() == name)?]);
        let list = PageFormat::List { is_verbose: options().any(|(name, _)| name == "verbose") };

        let (format, checks) = match path.rsplit_once('/')? {
            ("", "version") => (PageFormat::Version, Vec::new()),
            ("", "health") => {
                let mut checks: Vec<_> = included(&[PageCheck::NoAlarm(AlarmType::Nospace)]);
                if !has("exclude", AlarmType::Corrupt.as_str_name()) {
                    checks.push(PageCheck::NoAlarm(AlarmType::Corrupt));
                }
                let is_local = has("serializable", "true");
                checks.extend(if is_local {
                    &[PageCheck::Responds][..]
                } else {
                    &[PageCheck::LinearizableRead, PageCheck::Ready]
                });
                (PageFormat::Health, checks)
            }
            ("", "livez") => (list, included(LIVEZ)),
            ("", "readyz") => (list, included(READYZ)),
            ("/livez", name) => (list, only(LIVEZ, name)?),
            ("/readyz", name) => (list, only(READYZ, name)?),
            _ => return None,
        };
        Some(HealthPage { format, checks, results: Vec::new() })
    }

    /// Returns the request of the next check, and whether it requires a leader.
    #[must_use]
    pub fn next_request(&self) -> Option<(Request, bool)> {
        let check = *self.checks.get(self.results.len())?;
        let request = match check {
            PageCheck::NoAlarm(alarm) => {
                Request::Alarm(pb::AlarmRequest { alarm: alarm.into(), ..Default::default() })
            }
            PageCheck::Ready | PageCheck::Voter => Request::Status(v1::StatusRequest {}),
            PageCheck::Responds | PageCheck::StaleRead | PageCheck::LinearizableRead => {
                Request::Range(pb::RangeRequest {
                    key: "health".into(),
                    keys_only: true,
                    serializable: check != PageCheck::LinearizableRead,
                    ..Default::default()
                })
            }
        };
        Some((request, check == PageCheck::LinearizableRead))
    }

    /// Records the result of the [last request](HealthPage::next_request).
    pub fn record(&mut self, result: Result<Option<Response>, Error>) {
        self.results.push(match (self.checks[self.results.len()], result) {
            (PageCheck::NoAlarm(alarm), Ok(Some(Response::Alarm(response))))
                if !response.alarms.is_empty() =>
            {
                Err(Error::Refused(format!("ALARM {}", alarm.as_str_name())))
            }
            (PageCheck::Voter, Ok(Some(Response::Status(status))))
                if status.role == ServerRole::Learner.as_ref() =>
            {
                Err(Error::Refused("not supported for learner".to_owned()))
            }
            (PageCheck::Ready | PageCheck::Voter, Ok(Some(Response::Status(status))))
                if !status.unready.is_empty() =>
            {
                Err(Error::Refused(status.unready))
            }
            // The liveness and alarm checks pass even if the member is recovering or rejects calls,
            // because a restart would not help it. The read and readiness checks report those
            // states.
            (
                PageCheck::Responds | PageCheck::NoAlarm(_),
                Err(Error::NotCaughtUp | Error::NotAMember | Error::NotServing(_)),
            ) => Ok(()),
            (_, Err(Error::NotAMember)) => Err(Error::NoLeader),
            (_, Err(Error::NotServing(reason))) => Err(Error::Refused(reason.to_string())),
            (_, result) => result.map(drop),
        });
    }

    /// Returns whether all checks have passed.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.results.iter().all(Result::is_ok)
    }

    /// Returns whether the page is `/health`.
    #[must_use]
    pub fn is_health(&self) -> bool {
        self.format == PageFormat::Health
    }

    /// Returns whether the content type is JSON. etcd sends the JSON of `/health` as plain text.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.format == PageFormat::Version
    }

    /// Returns the text of the page, once all checks have a result.
    #[must_use]
    pub fn body(&self) -> String {
        let line = |(check, result): (&PageCheck, &Result<(), Error>)| match result {
            Ok(()) => format!("[+]{} ok\n", check.name()),
            Err(error) => {
                format!("[-]{} failed: {}\n", check.name(), error.status(ApiFamily::Etcd).message)
            }
        };
        let lines = || self.checks.iter().zip(&self.results).map(line).collect::<String>();
        match self.format {
            PageFormat::Version => {
                format!(
                    r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_VERSION}","storage":"{ETCD_STORAGE_VERSION}"}}"#
                )
            }
            PageFormat::Health => {
                let reason = match self.results.iter().find_map(|result| result.as_ref().err()) {
                    None => String::new(),
                    Some(Error::Refused(alarm)) => alarm.clone(),
                    Some(Error::NoLeader) => "RAFT NO LEADER".to_owned(),
                    Some(error) => format!("RANGE ERROR:{}", error.status(ApiFamily::Etcd).message),
                };
                json!({ "health": self.is_healthy().to_string(), "reason": reason }).to_string()
            }
            PageFormat::List { .. } if !self.is_healthy() => lines() + "\n",
            PageFormat::List { is_verbose: true } => lines() + "ok\n",
            PageFormat::List { is_verbose: false } => "ok\n".to_owned(),
        }
    }
}

impl PageCheck {
    /// Returns etcd's name for this check.
    fn name(self) -> &'static str {
        match self {
            PageCheck::NoAlarm(AlarmType::Corrupt) => "data_corruption",
            PageCheck::NoAlarm(alarm) => alarm.as_str_name(),
            PageCheck::Responds | PageCheck::StaleRead => "serializable_read",
            PageCheck::LinearizableRead => "linearizable_read",
            PageCheck::Ready | PageCheck::Voter => "non_learner",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::SoloCluster;
    use super::super::{
        AccessLevel, CallHead, CallId, CallInput, CallOutput, CallerCredential, ClientLimits,
    };
    use super::*;

    fn call(
        solo: &mut SoloCluster,
        request: Request,
        requires_leader: bool,
    ) -> Result<Option<Response>, Error> {
        let head = CallHead {
            client: [127, 0, 0, 1].into(),
            access: AccessLevel::Client,
            credential: CallerCredential::Server,
            timeout_ms: None,
            requires_leader,
            copies_values: true,
            is_pipelined: false,
            backup_format: None,
            identity: None,
            request_bytes: 0,
            request_ms: 0,
        };
        let id = CallId { executor: 0, slot: 0, generation: 0 };
        solo.service.input(id, CallInput::open(head, request), solo.now_ms);
        loop {
            if let Some((_, CallOutput::End(result))) = solo.run(1).pop() {
                return result;
            }
        }
    }

    fn get(solo: &mut SoloCluster, path: &str, query: &str) -> Result<(), String> {
        let mut page = HealthPage::from_url(path, query).unwrap();
        while let Some((request, requires_leader)) = page.next_request() {
            page.record(call(solo, request, requires_leader));
        }
        if page.is_healthy() { Ok(()) } else { Err(page.body()) }
    }

    #[test]
    fn a_member_without_a_leader_is_alive_but_not_ready() {
        let first =
            |path, query| get(&mut SoloCluster::new(ClientLimits::default(), 1 << 30), path, query);
        assert_eq!(first("/livez", ""), Ok(()));
        assert_eq!(first("/health", "exclude=NOSPACE&serializable=true"), Ok(()));
        assert_eq!(first("/health", "serializable=true"), Ok(()));
        assert_eq!(
            first("/health", "").unwrap_err(),
            r#"{"health":"false","reason":"RAFT NO LEADER"}"#
        );
        let list = first("/readyz", "exclude=data_corruption").unwrap_err();
        assert!(list.starts_with("[-]serializable_read failed: etcdserver: no leader\n"), "{list}");
    }

    #[test]
    fn a_member_names_no_revision_before_it_has_caught_up() {
        let first =
            |request| call(&mut SoloCluster::new(ClientLimits::default(), 1 << 30), request, false);
        let Ok(Some(Response::Status(own))) = first(Request::Status(v1::StatusRequest {})) else {
            panic!("it answers without a leader")
        };
        assert!(own.recovering);
        let alarms = first(Request::Alarm(pb::AlarmRequest::default()));
        assert_eq!(alarms.err(), Some(Error::NotCaughtUp));
        let status = || Request::EtcdStatus(pb::StatusRequest {});
        assert_eq!(first(status()).err(), Some(Error::NotAMember));
        let defragment = first(Request::Defragment(pb::DefragmentRequest {}));
        assert_eq!(defragment.err(), Some(Error::NotAMember));

        let solo = &mut SoloCluster::new(ClientLimits::default(), 1 << 30);
        while solo.service.replica.status().cluster.is_none() {
            solo.run(1);
        }
        assert!(!solo.service.replica.has_caught_up());
        let Ok(Some(Response::EtcdStatus(waited))) = call(solo, status(), false) else {
            panic!("it waits for the leader")
        };
        assert_eq!(waited.header.map(|it| it.revision), Some(1));
    }

    #[test]
    fn a_full_member_is_ready_but_not_healthy() {
        let solo = &mut SoloCluster::new(ClientLimits::default(), 16 << 20).ready();
        let put = |key: u8| {
            Request::Put(pb::PutRequest {
                key: vec![key].into(),
                value: vec![0; 100_000].into(),
                ..Default::default()
            })
        };
        assert_eq!(
            (0..200).find_map(|key| call(solo, put(key), false).err()),
            Some(Error::MemoryFull)
        );
        assert_eq!(
            get(solo, "/health", "").unwrap_err(),
            r#"{"health":"false","reason":"ALARM NOSPACE"}"#
        );
        assert_eq!(get(solo, "/health", "exclude=NOSPACE"), Ok(()));
        assert_eq!(get(solo, "/readyz", ""), Ok(()));
    }
}

//! Implements etcd's HTTP pages `/version`, `/health`, `/livez` and `/readyz`.
//!
//! A page is a list of checks, and each check is an ordinary call. The transport makes these calls, and passes their results back.

use serde_json::json;

use super::error::{Api, Error};
use super::methods::{Method, Request, Response};
use crate::backup::{ETCD_STORAGE_VERSION, ETCD_VERSION};
use crate::proto::etcdserverpb::{self as pb, AlarmType};
use crate::proto::mokv::v1;
use crate::replica::Role;

const LIVEZ: &[Check] = &[Check::Answers];
const READYZ: &[Check] =
    &[Check::NoAlarm(AlarmType::Corrupt), Check::StaleRead, Check::Read, Check::Voter];

/// One request for a health page: its checks, and their results so far.
pub struct Page {
    format: Format,
    checks: Vec<Check>,
    results: Vec<Result<(), Error>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Version,
    Health,
    List { is_verbose: bool },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    NoAlarm(AlarmType),
    /// A stale read, as a liveness check. It also passes while the member rejects calls, because restarting the member would not help.
    Answers,
    StaleRead,
    Read,
    /// The member is ready to serve clients.
    Serves,
    /// The member is ready, and is not a learner.
    Voter,
}

impl Page {
    /// The method under which the metrics count a request for a health page.
    pub const METHOD: Method = Method::HealthCheck;
    /// The time limit of a check.
    pub const TIMEOUT_MS: u64 = 5_000;

    /// Returns the page for a URL's path and query, or `None` if there is no such page.
    #[must_use]
    pub fn at(path: &str, query: &str) -> Option<Page> {
        let options = || query.split('&').map(|it| it.split_once('=').unwrap_or((it, "")));
        let has = |name, value| options().any(|option| option == (name, value));
        let included =
            |all: &[Check]| all.iter().copied().filter(|it| !has("exclude", it.name())).collect();
        let only = |all: &[Check], name| Some(vec![*all.iter().find(|it| it.name() == name)?]);
        let list = Format::List { is_verbose: options().any(|(name, _)| name == "verbose") };

        let (format, checks) = match path.rsplit_once('/')? {
            ("", "version") => (Format::Version, Vec::new()),
            ("", "health") => {
                let mut checks: Vec<_> = included(&[Check::NoAlarm(AlarmType::Nospace)]);
                if !has("exclude", AlarmType::Corrupt.as_str_name()) {
                    checks.push(Check::NoAlarm(AlarmType::Corrupt));
                }
                let is_local = has("serializable", "true");
                checks.extend(if is_local {
                    &[Check::Answers][..]
                } else {
                    &[Check::Read, Check::Serves]
                });
                (Format::Health, checks)
            }
            ("", "livez") => (list, included(LIVEZ)),
            ("", "readyz") => (list, included(READYZ)),
            ("/livez", name) => (list, only(LIVEZ, name)?),
            ("/readyz", name) => (list, only(READYZ, name)?),
            _ => return None,
        };
        Some(Page { format, checks, results: Vec::new() })
    }

    /// Returns the request of the next check, and whether it requires a leader.
    #[must_use]
    pub fn next_request(&self) -> Option<(Request, bool)> {
        let check = *self.checks.get(self.results.len())?;
        let request = match check {
            Check::NoAlarm(alarm) => {
                Request::Alarm(pb::AlarmRequest { alarm: alarm.into(), ..Default::default() })
            }
            Check::Serves | Check::Voter => Request::Status(v1::StatusRequest {}),
            Check::Answers | Check::StaleRead | Check::Read => Request::Range(pb::RangeRequest {
                key: "health".into(),
                keys_only: true,
                serializable: check != Check::Read,
                ..Default::default()
            }),
        };
        Some((request, check == Check::Read))
    }

    /// Records the result of the [last request](Page::next_request).
    pub fn record(&mut self, result: Result<Option<Response>, Error>) {
        self.results.push(match (self.checks[self.results.len()], result) {
            (Check::NoAlarm(alarm), Ok(Some(Response::Alarm(it)))) if !it.alarms.is_empty() => {
                Err(Error::Refused(format!("ALARM {}", alarm.as_str_name())))
            }
            (Check::Voter, Ok(Some(Response::Status(it)))) if it.role == Role::Learner.as_ref() => {
                Err(Error::Refused("not supported for learner".to_owned()))
            }
            (Check::Serves | Check::Voter, Ok(Some(Response::Status(it))))
                if !it.unready.is_empty() =>
            {
                Err(Error::Refused(it.unready))
            }
            // These checks pass for a member that is recovering or rejects calls. The page's other checks report that state.
            (
                Check::Answers | Check::NoAlarm(_),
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
        self.format == Format::Health
    }

    /// Returns whether the content type is JSON. etcd sends the JSON of `/health` as plain text.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.format == Format::Version
    }

    /// Returns the text of the page, once all checks have a result.
    #[must_use]
    pub fn body(&self) -> String {
        let line = |(check, result): (&Check, &Result<(), Error>)| match result {
            Ok(()) => format!("[+]{} ok\n", check.name()),
            Err(error) => {
                format!("[-]{} failed: {}\n", check.name(), error.status(Api::Etcd).message)
            }
        };
        let lines = || self.checks.iter().zip(&self.results).map(line).collect::<String>();
        match self.format {
            Format::Version => {
                format!(
                    r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_VERSION}","storage":"{ETCD_STORAGE_VERSION}"}}"#
                )
            }
            Format::Health => {
                let reason = match self.results.iter().find_map(|result| result.as_ref().err()) {
                    None => String::new(),
                    Some(Error::Refused(alarm)) => alarm.clone(),
                    Some(Error::NoLeader) => "RAFT NO LEADER".to_owned(),
                    Some(error) => format!("RANGE ERROR:{}", error.status(Api::Etcd).message),
                };
                json!({ "health": self.is_healthy().to_string(), "reason": reason }).to_string()
            }
            Format::List { .. } if !self.is_healthy() => lines() + "\n",
            Format::List { is_verbose: true } => lines() + "ok\n",
            Format::List { is_verbose: false } => "ok\n".to_owned(),
        }
    }
}

impl Check {
    /// Returns etcd's name for this check.
    fn name(self) -> &'static str {
        match self {
            Check::NoAlarm(AlarmType::Corrupt) => "data_corruption",
            Check::NoAlarm(alarm) => alarm.as_str_name(),
            Check::Answers | Check::StaleRead => "serializable_read",
            Check::Read => "linearizable_read",
            Check::Serves | Check::Voter => "non_learner",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::Solo;
    use super::super::{Access, CallId, Credential, Head, Input, Limits, Output};
    use super::*;

    fn call(
        solo: &mut Solo,
        request: Request,
        requires_leader: bool,
    ) -> Result<Option<Response>, Error> {
        let head = Head {
            client: [127, 0, 0, 1].into(),
            access: Access::Client,
            credential: Credential::Server,
            timeout_ms: None,
            requires_leader,
            copies_values: true,
            is_pipelined: false,
            backup_format: None,
            source: None,
            request_bytes: 0,
            request_ms: 0,
        };
        let id = CallId { executor: 0, slot: 0, generation: 0 };
        solo.service.input(id, Input::open(head, request), solo.now_ms);
        loop {
            if let Some((_, Output::End(result))) = solo.run(1).pop() {
                return result;
            }
        }
    }

    fn get(solo: &mut Solo, path: &str, query: &str) -> Result<(), String> {
        let mut page = Page::at(path, query).unwrap();
        while let Some((request, requires_leader)) = page.next_request() {
            page.record(call(solo, request, requires_leader));
        }
        if page.is_healthy() { Ok(()) } else { Err(page.body()) }
    }

    #[test]
    fn a_member_without_a_leader_is_alive_but_not_ready() {
        let first = |path, query| get(&mut Solo::new(Limits::default(), 1 << 30), path, query);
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
        let first = |request| call(&mut Solo::new(Limits::default(), 1 << 30), request, false);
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

        let solo = &mut Solo::new(Limits::default(), 1 << 30);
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
        let solo = &mut Solo::new(Limits::default(), 16 << 20).ready();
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

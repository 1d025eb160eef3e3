//! Writes the records of finished client calls to the server log (slow calls, failed logins,
//! administrative changes) and to the audit log.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::audit;
use super::settings::{CHANGES_TARGET, ServerSettings};
use crate::escape::{escape, write_json};
use crate::service::{CallOutcome, CallRecord, CallTimes, ClientIdentity, KeySpan, LogReason};

/// The maximum length of a key in the server log. Longer keys are truncated.
const MAX_KEY_BYTES: usize = 256;
/// The maximum length of a client certificate's name in a log line. Longer names are truncated.
const MAX_NAME_BYTES: usize = 512;
/// The maximum size of the JSON for the keys in one audit line. The other fields of the line take
/// less than 24 KiB.
const MAX_KEYS_JSON_BYTES: usize = 232 << 10;
/// The maximum size of the JSON for the keys in the audit line of a failed call. It is small
/// because a client needs no permission to make such calls.
const MAX_FAILED_KEYS_JSON_BYTES: usize = 8 << 10;

/// Formats call records as log lines.
#[derive(Clone)]
pub(super) struct CallLog {
    member: String,
    /// Decides whether the server log names the key or range of a logged call
    /// ([`ServerSettings::log_keys`]). If `None`, only the warning about a watch that compaction
    /// has ended names its range.
    log_keys: Option<bool>,
}

/// A line of the audit log. Fields may be added, but never renamed or removed.
#[derive(Serialize)]
struct AuditLine<'a> {
    time: String,
    member: &'a str,
    client: String,
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<&'a str>,
    agent: Cow<'a, str>,
    method: &'a str,
    keys: Vec<AuditKeyRange<'a>>,
    #[serde(skip_serializing_if = "is_zero")]
    omitted_keys: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "about")]
    details: BTreeMap<&'a str, &'a str>,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "is_zero")]
    revision: u64,
    #[serde(skip_serializing_if = "is_zero")]
    deleted: u64,
}

#[derive(Serialize)]
struct AuditKeyRange<'a> {
    op: &'static str,
    key: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    range_end: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    range_end_encoding: Option<&'static str>,
}

impl CallLog {
    pub(super) fn new(settings: &ServerSettings) -> CallLog {
        CallLog { member: settings.member.node_name.clone(), log_keys: settings.log_keys }
    }

    /// Writes `record` to the audit log or to the server log, depending on `log_reason`.
    pub(super) fn write(&self, log_reason: LogReason, record: &CallRecord) {
        if matches!(log_reason, LogReason::Audit | LogReason::Expiry) {
            return audit::LINES.push(self.audit_line(log_reason, record));
        }

        let CallRecord {
            identity: source,
            subject,
            outcome: call_outcome,
            request_bytes,
            response_bytes,
            times,
            ..
        } = record;
        let text = |text: &str| escape(text.as_bytes()).into_owned();
        let client = source.as_deref().map(ClientIdentity::address);
        let user = record.user.as_deref().map(text);
        let certificate = certificate(record).map(text);
        let agent = source
            .as_ref()
            .map(|source_info| escape(source_info.agent.as_bytes()).into_owned())
            .filter(|name| !name.is_empty());
        let facts = subject.facts.iter().map(|(name, value)| format!("{name} {}", text(value)));
        let details = Some(Vec::from_iter(facts).join(", ")).filter(|joined| !joined.is_empty());

        // A compacted watch logs its key range by default, so that the operator can identify the
        // program that must list its keys again.
        let logs_keys = self.log_keys.unwrap_or(matches!(log_reason, LogReason::CompactedWatch(_)));
        let span = subject.spans.first().filter(|_| logs_keys);
        let cut = |key: &[u8]| escape(&key[..key.len().min(MAX_KEY_BYTES)]).into_owned();
        let key = span.map(|first| cut(&first.key));
        let range_end = span.map(|span| cut(&span.range_end)).filter(|end| !end.is_empty());

        let method = record.method.as_ref();
        let outcome = <&str>::from(call_outcome);
        let reason = call_outcome.reason();
        macro_rules! log {
            ($level:ident in $target:expr, $($rest:tt)+) => {
                tracing::$level!(
                    target: $target,
                    method, client, user, certificate, agent, details, key, range_end, outcome, reason, $($rest)+
                )
            };
        }
        let CallTimes {
            request_ms, budget_ms, quorum_ms, store_ms, password_ms, client_ms, ..
        } = times;

        match log_reason {
            LogReason::Slow(suppressed) => log!(
                warn in module_path!(),
                request_bytes,
                response_bytes,
                took_ms = times.total_ms(),
                request_ms,
                budget_ms,
                quorum_ms,
                store_ms,
                password_ms,
                client_ms,
                backpressure = times.backpressure.map(<&str>::from),
                suppressed,
                "slow call"
            ),
            LogReason::CompactedWatch(suppressed) => log!(
                warn in module_path!(),
                suppressed,
                "a watch has ended as compacted; restart its client unless it lists its keys again"
            ),
            LogReason::FailedLogin => log!(warn in CHANGES_TARGET, "a login has failed"),
            LogReason::Change | LogReason::Audit | LogReason::Expiry => {
                log!(info in CHANGES_TARGET, "administrative change")
            }
        }
    }

    /// Returns the audit log's JSON line for the call in `record`. The line lists the call's keys
    /// only until their JSON reaches a size limit, so that a large transaction cannot produce a
    /// huge line. The field `omitted_keys` counts the remaining keys.
    fn audit_line(&self, log_reason: LogReason, record: &CallRecord) -> Vec<u8> {
        let CallRecord { identity: source, subject, outcome: call_outcome, .. } = record;
        let max_bytes = match call_outcome {
            CallOutcome::Ok | CallOutcome::Unknown(_) => MAX_KEYS_JSON_BYTES,
            _ => MAX_FAILED_KEYS_JSON_BYTES,
        };

        let mut json = Vec::new();
        let fits = |keys: &AuditKeyRange<'_>| {
            write_json(&mut json, keys).is_ok() && json.len() <= max_bytes
        };
        let keys = Vec::from_iter(subject.spans.iter().map(AuditKeyRange::of).take_while(fits));

        let line = AuditLine {
            time: audit::now(),
            member: &self.member,
            client: source.as_deref().map_or_default(ClientIdentity::address),
            user: record.user.as_deref(),
            certificate: certificate(record),
            agent: String::from_utf8_lossy(
                source.as_ref().map_or(&[], |source_info| source_info.agent.as_bytes()),
            ),
            method: if log_reason == LogReason::Expiry {
                "LeaseExpiry"
            } else {
                record.method.as_ref()
            },
            omitted_keys: subject.omitted + (subject.spans.len() - keys.len()) as u64,
            keys,
            details: subject.facts.iter().map(|(name, value)| (*name, &**value)).collect(),
            outcome: call_outcome.into(),
            reason: call_outcome.reason(),
            revision: subject.revision.map_or(0, |revision| revision.0),
            deleted: subject.deleted,
        };

        let mut text = Vec::new();
        write_json(&mut text, &line).expect("memory does not fail");
        text
    }
}

impl<'a> AuditKeyRange<'a> {
    fn of(KeySpan { operation, key, range_end }: &'a KeySpan<'_>) -> AuditKeyRange<'a> {
        let text = |bytes: &'a [u8]| match str::from_utf8(bytes) {
            Ok(text) => (text.into(), None),
            Err(_) => (STANDARD.encode(bytes).into(), Some("base64")),
        };
        let (key, key_encoding) = text(key);
        let (range_end, range_end_encoding) = text(range_end);
        AuditKeyRange { op: operation.into(), key, range_end, key_encoding, range_end_encoding }
    }
}

fn certificate(record: &CallRecord) -> Option<&str> {
    let name = record.identity.as_ref()?.certificate.as_deref()?;
    Some(&name[..name.floor_char_boundary(MAX_NAME_BYTES)])
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{CallSubject, Method, SpanOperation, UserAgent};

    #[test]
    fn an_audit_line_is_bounded_and_counts_the_keys_that_it_omits() {
        let log = CallLog { member: "node".to_owned(), log_keys: None };
        let controls = |len_bytes| "\x01".repeat(len_bytes);
        for (call_outcome, key, max_bytes, listed) in [
            (CallOutcome::Ok, "k".repeat(80), 256 << 10, 1024),
            (CallOutcome::Ok, controls(4096), 256 << 10, 4),
            (CallOutcome::Unknown("TIMEOUT"), "\x7f".repeat(4096), 256 << 10, 4),
            (CallOutcome::Refused("USER_EMPTY"), "k".repeat(4000), 32 << 10, 1),
            (CallOutcome::Failed("DUPLICATE_KEY"), controls(4096), 32 << 10, 0),
        ] {
            let key = Cow::from(key.into_bytes());
            let span =
                KeySpan { operation: SpanOperation::Delete, key: key.clone(), range_end: key };
            let facts = vec![("user", controls(512)), ("role", controls(512))];
            let agent = UserAgent::new(controls(UserAgent::MAX_BYTES));
            let record = CallRecord {
                method: Method::Txn,
                identity: Some(
                    ClientIdentity { addr: None, certificate: Some(controls(60_000)), agent }
                        .into(),
                ),
                user: Some(controls(512)),
                subject: CallSubject {
                    spans: vec![span; 1024],
                    omitted: 6,
                    facts,
                    ..CallSubject::default()
                },
                outcome: call_outcome,
                request_bytes: 0,
                response_bytes: 0,
                times: CallTimes::default(),
            };
            let text = log.audit_line(LogReason::Audit, &record);
            assert!(text.len() <= max_bytes, "{call_outcome:?}: {}", text.len());
            let line: serde_json::Value = serde_json::from_slice(&text).unwrap();
            assert_eq!(line["keys"].as_array().unwrap().len(), listed, "{call_outcome:?}");
            assert_eq!(line["omitted_keys"], 1030 - listed);
        }
    }
}

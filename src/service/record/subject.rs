//! Extracts what a request refers to: keys, users, roles, members and leases.
//!
//! This is the *subject* of the call's *record*, which is the description of an ended call in the
//! logs. A *span* is a key or a range with the operation on it. A *fact* is any other detail, as a
//! name and a value.

use std::borrow::Cow;

use strum::IntoStaticStr;

use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request as Step;
use crate::proto::etcdserverpb::response_op::Response as Answer;
use crate::proto::etcdserverpb::watch_request::RequestUnion::CreateRequest;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use crate::proto::v3lockpb::LockRequest;
use crate::service::handlers::{browse, kv};
use crate::service::methods::{Method, MethodMode, Request, RequiredPermission};
use crate::store::{ApplyOutcome, AuthStore, CommandEffect, EventCursor, ExpiredLease, Store};
use crate::types::{MAX_KEY_BYTES, Revision};

/// The maximum number of keys and ranges in a record.
const MAX_SPANS: usize = 1024;
/// Names in a record are truncated to this length. No user or role has a longer name.
const MAX_NAME_BYTES: usize = 512;

/// The keys and other objects that a call has named, and the changes that it has made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallSubject {
    /// The keys and ranges of the call. A write transaction lists only its writes, and after its
    /// execution only those of the branch that ran.
    pub spans: Vec<KeySpan<'static>>,
    /// The number of keys and ranges that did not fit into `spans`.
    pub omitted: u64,
    /// Other details as name and value, such as the user and the role of a grant.
    pub facts: Vec<(&'static str, String)>,
    /// The revision that the call created. `None` unless the call is known to have changed a key.
    pub revision: Option<Revision>,
    /// The number of keys that the call deleted.
    pub deleted: u64,
}

/// A key or a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySpan<'a> {
    /// The operation on this key or range.
    pub operation: SpanOperation,
    /// The key, or the start of the range.
    pub key: Cow<'a, [u8]>,
    /// The end of the range as in etcd's API, or empty for a single key.
    pub range_end: Cow<'a, [u8]>,
}

/// The operation that a call performs on a [`KeySpan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SpanOperation {
    /// A read, a compare, a watch or the renewal of a key.
    Read,
    /// A put or an add. For a lock or a campaign, the span is the name of the lock or election.
    Put,
    /// A delete.
    Delete,
    /// A permission for the range is granted to a role, or revoked.
    Permit,
    /// A quota for the prefix is set or deleted.
    Limit,
}

impl<'a> KeySpan<'a> {
    pub(in crate::service) fn new(
        operation: SpanOperation,
        key: &'a [u8],
        range_end: &'a [u8],
    ) -> KeySpan<'a> {
        KeySpan { operation, key: key.into(), range_end: range_end.into() }
    }
}

impl CallSubject {
    pub(in crate::service) fn of(request: &Request) -> CallSubject {
        let mut subject = CallSubject::default();
        let is_write = request.txn().is_some_and(|txn| !kv::changes_no_key(txn));
        visit_spans(request, &mut |span| {
            if is_write { subject.add_unless_read(span) } else { subject.add_span(span) }
        });
        subject.facts = facts(request);
        for (_, text) in &mut subject.facts {
            text.truncate(text.floor_char_boundary(MAX_NAME_BYTES));
        }
        subject
    }

    pub(in crate::service) fn of_expiry(expiry: ExpiredLease, store: &Store) -> CallSubject {
        let ExpiredLease { id, revision, deleted } = expiry;
        let facts = vec![("lease", format!("{id:x}"))];
        let mut subject = CallSubject {
            facts,
            revision: (deleted > 0).then_some(revision),
            ..CallSubject::default()
        };
        subject.add_deletes(revision, deleted, store);
        subject
    }

    /// Truncates each unknown user name at its first colon. A client may have sent `NAME:PASSWORD`
    /// as the name, and the password must not be logged.
    pub(in crate::service) fn truncate_unknown_users(&mut self, auth: &AuthStore) {
        for (_, name) in self.facts.iter_mut().filter(|(kind, _)| *kind == "user") {
            if let Some(colon) = name.find(':')
                && auth.user(name).is_none()
            {
                name.truncate(colon);
            }
        }
    }

    /// Lists in this log record the `count` keys that a lease's revocation or expiry has deleted at
    /// `revision`. The request does not name them, so they are read from the store's events.
    fn add_deletes(&mut self, revision: Revision, count: usize, store: &Store) {
        let events = store.events_from(EventCursor::at(revision)).take(count.min(MAX_SPANS));
        for event in events.take_while(|event| event.revision() == revision) {
            self.add_span(KeySpan::new(SpanOperation::Delete, event.key(), &[]));
        }
        self.deleted = count as u64;
        self.omitted = (count - self.spans.len()) as u64;
    }

    fn add_unless_read(&mut self, span: KeySpan<'_>) {
        if span.operation != SpanOperation::Read {
            self.add_span(span);
        }
    }

    /// Adds a key or range to this log record. Beyond `MAX_SPANS` of them, only counts it in
    /// `omitted`.
    pub(in crate::service) fn add_span(&mut self, span: KeySpan<'_>) {
        // Truncate the keys, because a rejected request may have keys that are longer than the
        // store allows.
        let cut = |bytes: &[u8]| Cow::Owned(bytes[..bytes.len().min(MAX_KEY_BYTES + 1)].to_vec());
        if self.spans.len() == MAX_SPANS {
            self.omitted += 1;
        } else {
            let key = cut(&span.key);
            let range_end = cut(&span.range_end);
            self.spans.push(KeySpan { operation: span.operation, key, range_end });
        }
    }

    /// Updates the subject with the effect of the call's command, which `store` has just applied.
    pub(in crate::service) fn record_effect(
        &mut self,
        request: &Request,
        applied: &ApplyOutcome,
        store: &Store,
    ) {
        let Ok(effect) = &applied.result else { return };
        let has_changed_keys = match (effect, request) {
            (CommandEffect::Unchanged, _) => false,
            (CommandEffect::Granted(id), _) => {
                self.facts.retain(|(name, _)| *name != "lease");
                self.facts.push(("lease", format!("{id:x}")));
                false
            }
            (CommandEffect::Txn(response), _) => {
                if let Some(txn) = request.txn() {
                    // List only the writes of the branch that was executed.
                    self.spans = Vec::new();
                    self.omitted = 0;
                    visit_txn(txn, Some(response), &mut |span| self.add_unless_read(span));
                }
                let (puts, deleted) = count_changes(response);
                self.deleted = deleted;
                puts + deleted > 0
            }
            (CommandEffect::Changed, Request::LeaseRevoke(_)) => {
                // The events of the revocation's revision are the deletes of the lease's keys.
                let from = |revision| store.events_from(EventCursor::at(revision));
                let count = from(applied.revision).len() - from(applied.revision.next()).len();
                self.add_deletes(applied.revision, count, store);
                true
            }
            (CommandEffect::Changed, _) => {
                let operation = self.spans.first().map(|span| span.operation);
                self.deleted = u64::from(operation == Some(SpanOperation::Delete));
                matches!(operation, Some(SpanOperation::Put | SpanOperation::Delete))
            }
        };
        self.revision = has_changed_keys.then_some(applied.revision);
    }
}

/// Returns whether a request may change anything but the remaining time of leases.
pub(in crate::service) fn is_write(request: &Request) -> bool {
    match request.txn() {
        Some(txn) => !kv::changes_no_key(txn),
        None => request.method().properties().mode == MethodMode::Write,
    }
}

/// Returns whether a request is audited as administrative: it is a login, or needs the role `root`.
pub(in crate::service) fn is_administrative(request: &Request) -> bool {
    match request {
        Request::Authenticate(_) => true,
        // `mokv top` repeats this call every second, which would flood the audit log.
        Request::Top(_) => false,
        Request::Alarm(alarm) => alarm.action() != AlarmAction::Get,
        _ => request.method().properties().permission == RequiredPermission::Root,
    }
}

/// Returns whether a method changes users, roles, quotas, members or the leader.
pub(in crate::service) fn is_admin_change(method: Method) -> bool {
    let properties = method.properties();
    properties.permission == RequiredPermission::Root
        && properties.mode == MethodMode::Write
        && method != Method::Compact
}

/// Passes the keys and ranges of a request to `visit`.
pub(super) fn visit_spans<'a>(request: &'a Request, visit: &mut impl FnMut(KeySpan<'a>)) {
    use SpanOperation::{Delete, Limit, Permit, Put, Read};
    let (operation, key, range_end): (_, &[u8], &[u8]) = match request {
        Request::Get(get) => (Read, get.key.as_bytes(), &[]),
        Request::Set(set) => (Put, set.key.as_bytes(), &[]),
        Request::Delete(delete) => (Delete, delete.key.as_bytes(), &[]),
        Request::List(()) => (Read, &[0], &[0]),
        Request::Range(range) | Request::RangeStream(range) | Request::ReadTtl(range) => {
            (Read, &range.key, &range.range_end)
        }
        Request::Put(put) => (Put, &put.key, &[]),
        Request::DeleteRange(delete) => (Delete, &delete.key, &delete.range_end),
        _ if let Some(txn) = request.txn() => return visit_txn(txn, None, visit),
        Request::RenewKey(renew) => (Read, &renew.key, &[]),
        Request::ListKeys(list) | Request::WaitKeys(list) => {
            let [key, range_end] = list.bounds().map(Cow::Owned);
            return visit(KeySpan { operation: Read, key, range_end });
        }
        Request::Browse(browse) => {
            let [key, range_end] = browse::bounds(browse).map(Cow::Owned);
            return visit(KeySpan { operation: Read, key, range_end });
        }
        Request::Lock(LockRequest { name, .. })
        | Request::Campaign(CampaignRequest { name, .. }) => (Put, name, &[]),
        Request::Leader(LeaderRequest { name }) | Request::Observe(LeaderRequest { name }) => {
            (Read, name, &[])
        }
        Request::Watch(watch) if let Some(CreateRequest(create)) = &watch.request_union => {
            (Read, &create.key, &create.range_end)
        }
        Request::Unlock(unlock) => (Delete, &unlock.key, &[]),
        Request::Proclaim(proclaim) if let Some(leader_key) = &proclaim.leader => {
            (Put, &leader_key.key, &[])
        }
        Request::Resign(resign) if let Some(leader_key) = &resign.leader => {
            (Delete, &leader_key.key, &[])
        }
        Request::RoleGrantPermission(grant) if let Some(permission) = &grant.perm => {
            (Permit, &permission.key, &permission.range_end)
        }
        Request::RoleRevokePermission(revoke) => (Permit, &revoke.key, &revoke.range_end),
        Request::SetQuota(quota) => (Limit, &quota.prefix, &[]),
        Request::DeleteQuota(quota) => (Limit, &quota.prefix, &[]),
        _ => return,
    };
    visit(KeySpan::new(operation, key, range_end));
}

/// Visits the keys of a transaction's operations, and then those of its compares. With a
/// `response`, visits only the branch that was executed, and otherwise both.
fn visit_txn<'a>(
    txn: &'a TxnRequest,
    response: Option<&TxnResponse>,
    visit: &mut impl FnMut(KeySpan<'a>),
) {
    for (branch, succeeded) in [(&txn.success, true), (&txn.failure, false)] {
        if response.is_some_and(|executed| executed.succeeded != succeeded) {
            continue;
        }
        for (at, step) in branch.iter().enumerate() {
            match &step.request {
                Some(Step::RequestRange(range)) => {
                    visit(KeySpan::new(SpanOperation::Read, &range.key, &range.range_end))
                }
                Some(Step::RequestPut(put)) => {
                    visit(KeySpan::new(SpanOperation::Put, &put.key, &[]))
                }
                Some(Step::RequestAdd(add)) => {
                    visit(KeySpan::new(SpanOperation::Put, &add.key, &[]))
                }
                Some(Step::RequestRenew(renew)) => {
                    visit(KeySpan::new(SpanOperation::Read, &renew.key, &[]))
                }
                Some(Step::RequestDeleteRange(delete)) => {
                    visit(KeySpan::new(SpanOperation::Delete, &delete.key, &delete.range_end));
                }
                Some(Step::RequestTxn(inner)) => {
                    let inner_response =
                        response.and_then(|executed| match &executed.responses.get(at)?.response {
                            Some(Answer::ResponseTxn(inner_response)) => Some(inner_response),
                            _ => None,
                        });
                    visit_txn(inner, inner_response, visit);
                }
                None => {}
            }
        }
    }
    txn.compare.iter().for_each(|compare| {
        visit(KeySpan::new(SpanOperation::Read, &compare.key, &compare.range_end))
    });
}

/// Returns the numbers of keys that a transaction has put and has deleted.
fn count_changes(response: &TxnResponse) -> (u64, u64) {
    let counts = response.responses.iter().map(|result| match &result.response {
        Some(Answer::ResponsePut(_) | Answer::ResponseAdd(_)) => (1, 0),
        Some(Answer::ResponseDeleteRange(delete)) => (0, delete.deleted.cast_unsigned()),
        Some(Answer::ResponseTxn(inner)) => count_changes(inner),
        Some(Answer::ResponseRange(_) | Answer::ResponseRenew(_)) | None => (0, 0),
    });
    counts.fold((0, 0), |(all_puts, all_deleted), (puts, deleted)| {
        (all_puts + puts, all_deleted + deleted)
    })
}

/// Returns the details of a request other than its keys, as name and value.
fn facts(request: &Request) -> Vec<(&'static str, String)> {
    let user = |name: &String| ("user", name.clone());
    let role = |name: &String| ("role", name.clone());
    let member = |id: u64| ("member", format!("{id:x}"));
    let lease = |id: i64| ("lease", format!("{id:x}"));
    let urls = |urls: &[String]| {
        // Drop everything before an `@`, because it may contain a password.
        let hosts = urls.iter().filter_map(|url| url.rsplit('@').next());
        ("peer_urls", Vec::from_iter(hosts).join(","))
    };
    match request {
        Request::Authenticate(login) => vec![user(&login.name)],
        Request::UserAdd(add) => vec![user(&add.name)],
        Request::UserGet(get) => vec![user(&get.name)],
        Request::UserDelete(delete) => vec![user(&delete.name)],
        Request::UserChangePassword(change) => vec![user(&change.name)],
        Request::UserGrantRole(grant) => vec![user(&grant.user), role(&grant.role)],
        Request::UserRevokeRole(revoke) => vec![user(&revoke.name), role(&revoke.role)],
        Request::RoleAdd(add) => vec![role(&add.name)],
        Request::RoleGet(get) => vec![role(&get.role)],
        Request::RoleDelete(delete) => vec![role(&delete.role)],
        Request::RoleGrantPermission(grant) => {
            let kind = grant
                .perm
                .as_ref()
                .map(|permission| ("permission", permission.perm_type().as_str_name().into()));
            [role(&grant.name)].into_iter().chain(kind).collect()
        }
        Request::RoleRevokePermission(revoke) => vec![role(&revoke.role)],
        Request::MemberAdd(add) => {
            vec![urls(&add.peer_urls), ("learner", add.is_learner.to_string())]
        }
        Request::MemberUpdate(update) => vec![member(update.id), urls(&update.peer_urls)],
        Request::MemberPromote(promote) => vec![member(promote.id)],
        Request::MemberRemove(remove) => vec![member(remove.id)],
        Request::MoveLeader(transfer) => vec![member(transfer.target_id)],
        Request::Remove(remove) => vec![("member", remove.name.clone())],
        Request::TransferLeadership(transfer) if !transfer.to.is_empty() => {
            vec![("member", transfer.to.clone())]
        }
        Request::LeaseGrant(grant) => vec![("ttl", grant.ttl.to_string()), lease(grant.id)],
        Request::PutTtl(txn) if let Some(ttl_s) = kv::only_put(txn).and_then(|put| put.ttl) => {
            vec![("ttl", ttl_s.to_string())]
        }
        Request::LeaseRevoke(revoke) => vec![lease(revoke.id)],
        Request::Put(put) if put.lease != 0 => vec![lease(put.lease)],
        Request::Lock(LockRequest { lease: id, .. })
        | Request::Campaign(CampaignRequest { lease: id, .. }) => vec![lease(*id)],
        Request::SetQuota(quota) => vec![("quota_bytes", quota.quota_bytes.to_string())],
        Request::Compact(compact) => vec![("revision", compact.revision.to_string())],
        Request::Alarm(alarm) => vec![("action", alarm.action().as_str_name().to_owned())],
        _ => Vec::new(),
    }
}

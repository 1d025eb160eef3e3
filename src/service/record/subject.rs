//! Extracts what a request refers to, for its log record: keys, users, roles, members and leases.

use std::borrow::Cow;

use strum::IntoStaticStr;

use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request as Step;
use crate::proto::etcdserverpb::response_op::Response as Answer;
use crate::proto::etcdserverpb::watch_request::RequestUnion::CreateRequest;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use crate::proto::v3lockpb::LockRequest;
use crate::service::handlers::browse;
use crate::service::handlers::key_ttl::PutTtlRequest;
use crate::service::methods::{Method, Mode, Request, Right};
use crate::store::{Applied, Auth, Cursor, Effect, Expiry, Store, is_read_only};
use crate::types::{MAX_KEY_BYTES, Revision};

/// The maximum number of keys and ranges in a record.
const MAX_SPANS: usize = 1024;
/// Names in a record are truncated to this length. No user or role has a longer name.
const MAX_NAME_BYTES: usize = 512;

/// The keys and other objects that a call has named, and the changes that it has made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The keys and ranges of the call. A write transaction lists only its writes, and after its execution only those of the branch that ran.
    pub spans: Vec<Span<'static>>,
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
pub struct Span<'a> {
    /// The operation on this key or range.
    pub operation: Operation,
    /// The key, or the start of the range.
    pub key: Cow<'a, [u8]>,
    /// The end of the range as in etcd's API, or empty for a single key.
    pub range_end: Cow<'a, [u8]>,
}

/// The operation that a call performs on a [`Span`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Operation {
    /// A read, a compare or a watch.
    Read,
    /// A put. For a lock or a campaign, the span is the name of the lock or election.
    Put,
    /// A delete.
    Delete,
    /// A permission for the range is granted to a role, or revoked.
    Permit,
    /// A quota for the prefix is set or deleted.
    Limit,
}

impl<'a> Span<'a> {
    pub(in crate::service) fn new(
        operation: Operation,
        key: &'a [u8],
        range_end: &'a [u8],
    ) -> Span<'a> {
        Span { operation, key: key.into(), range_end: range_end.into() }
    }
}

impl Subject {
    pub(in crate::service) fn of(request: &Request) -> Subject {
        let mut subject = Subject::default();
        let is_write = txn_of(request).is_some_and(|txn| !is_read_only(txn));
        visit_spans(request, &mut |span| subject.add_unless(is_write, span));
        subject.facts = facts(request);
        for (_, text) in &mut subject.facts {
            text.truncate(text.floor_char_boundary(MAX_NAME_BYTES));
        }
        subject
    }

    pub(in crate::service) fn of_expiry(expiry: Expiry, store: &Store) -> Subject {
        let Expiry { id, revision, deleted } = expiry;
        let facts = vec![("lease", format!("{id:x}"))];
        let mut subject =
            Subject { facts, revision: (deleted > 0).then_some(revision), ..Subject::default() };
        subject.add_deletes(revision, deleted, store);
        subject
    }

    /// Truncates each unknown user name at its first colon. A client may have sent `NAME:PASSWORD` as the name, and the password must not be logged.
    pub(in crate::service) fn cut_unknown_users(&mut self, auth: &Auth) {
        for (_, name) in self.facts.iter_mut().filter(|(kind, _)| *kind == "user") {
            if let Some(colon) = name.find(':')
                && auth.user(name).is_none()
            {
                name.truncate(colon);
            }
        }
    }

    /// Adds the `count` keys that a lease's revocation or expiry has deleted at `revision`.
    fn add_deletes(&mut self, revision: Revision, count: usize, store: &Store) {
        let events = store.events_from(Cursor::at(revision)).take(count.min(MAX_SPANS));
        for event in events.take_while(|event| event.revision() == revision) {
            self.add_unless(true, Span::new(Operation::Delete, event.key(), &[]));
        }
        self.deleted = count as u64;
        self.omitted = (count - self.spans.len()) as u64;
    }

    /// Adds a span, or counts it as omitted if the record is full. With `only_writes`, a read is ignored.
    pub(in crate::service) fn add_unless(&mut self, only_writes: bool, span: Span<'_>) {
        // Truncate the keys, because a rejected request may have keys that are longer than the store allows.
        let cut = |bytes: &[u8]| Cow::Owned(bytes[..bytes.len().min(MAX_KEY_BYTES + 1)].to_vec());
        if only_writes && span.operation == Operation::Read {
            return;
        }
        if self.spans.len() == MAX_SPANS {
            self.omitted += 1;
        } else {
            let key = cut(&span.key);
            let range_end = cut(&span.range_end);
            self.spans.push(Span { operation: span.operation, key, range_end });
        }
    }

    /// Updates the subject with the effect of the call's command, which `store` has just applied.
    pub(in crate::service) fn amend(
        &mut self,
        request: &Request,
        applied: &Applied,
        store: &Store,
    ) {
        let Ok(effect) = &applied.result else { return };
        let has_changed_keys = match (effect, request) {
            (Effect::Unchanged, _) => false,
            (Effect::Granted(id), _) => {
                self.facts.retain(|(name, _)| *name != "lease");
                self.facts.push(("lease", format!("{id:x}")));
                false
            }
            (Effect::Txn(response), _) => {
                if let Some(txn) = txn_of(request) {
                    (self.spans, self.omitted) = Default::default();
                    visit_txn(txn, Some(response), &mut |span| self.add_unless(true, span));
                }
                let (puts, deleted) = count_changes(response);
                self.deleted = deleted;
                puts + deleted > 0
            }
            (Effect::Changed, Request::LeaseRevoke(_)) => {
                let from = |revision| store.events_from(Cursor::at(revision));
                let count = from(applied.revision).len() - from(applied.revision.next()).len();
                self.add_deletes(applied.revision, count, store);
                true
            }
            (Effect::Changed, _) => {
                let operation = self.spans.first().map(|span| span.operation);
                self.deleted = u64::from(operation == Some(Operation::Delete));
                matches!(operation, Some(Operation::Put | Operation::Delete))
            }
        };
        self.revision = has_changed_keys.then_some(applied.revision);
    }
}

fn txn_of(request: &Request) -> Option<&TxnRequest> {
    match request {
        Request::Txn(txn) | Request::PutTtl(PutTtlRequest { txn, .. }) => Some(txn),
        _ => None,
    }
}

/// Returns whether a request may change anything.
pub(in crate::service) fn is_write(request: &Request) -> bool {
    match request {
        Request::Txn(txn) => !is_read_only(txn),
        _ => request.method().row().mode == Mode::Write,
    }
}

/// Returns whether a request is audited as administrative: it is a login, or needs the role `root`.
pub(in crate::service) fn is_administrative(request: &Request) -> bool {
    match request {
        Request::Authenticate(_) => true,
        // `mokv top` repeats this call every second, which would flood the audit log.
        Request::Top(_) => false,
        Request::Alarm(alarm) => alarm.action() != AlarmAction::Get,
        _ => request.method().row().right == Right::Root,
    }
}

/// Returns whether a method changes users, roles, quotas, members or the leader.
pub(in crate::service) fn is_change(method: Method) -> bool {
    let row = method.row();
    row.right == Right::Root && row.mode == Mode::Write && method != Method::Compact
}

/// Passes the keys and ranges of a request to `visit`.
pub(super) fn visit_spans<'a>(request: &'a Request, visit: &mut impl FnMut(Span<'a>)) {
    use Operation::{Delete, Limit, Permit, Put, Read};
    let (operation, key, range_end): (_, &[u8], &[u8]) = match request {
        Request::Get(it) => (Read, it.key.as_bytes(), &[]),
        Request::Set(it) => (Put, it.key.as_bytes(), &[]),
        Request::Delete(it) => (Delete, it.key.as_bytes(), &[]),
        Request::List(()) => (Read, &[0], &[0]),
        Request::Range(it) | Request::RangeStream(it) => (Read, &it.key, &it.range_end),
        Request::Put(it) => (Put, &it.key, &[]),
        Request::DeleteRange(it) => (Delete, &it.key, &it.range_end),
        _ if let Some(txn) = txn_of(request) => return visit_txn(txn, None, visit),
        Request::RenewKey(it) => (Read, &it.key, &[]),
        Request::ListKeys(it) | Request::WaitKeys(it) => {
            let [key, range_end] = it.bounds().map(Cow::Owned);
            return visit(Span { operation: Read, key, range_end });
        }
        Request::Browse(it) => {
            let [key, range_end] = browse::bounds(it).map(Cow::Owned);
            return visit(Span { operation: Read, key, range_end });
        }
        Request::Lock(LockRequest { name, .. })
        | Request::Campaign(CampaignRequest { name, .. }) => (Put, name, &[]),
        Request::Leader(LeaderRequest { name }) | Request::Observe(LeaderRequest { name }) => {
            (Read, name, &[])
        }
        Request::Watch(it) if let Some(CreateRequest(it)) = &it.request_union => {
            (Read, &it.key, &it.range_end)
        }
        Request::Unlock(it) => (Delete, &it.key, &[]),
        Request::Proclaim(it) if let Some(own) = &it.leader => (Put, &own.key, &[]),
        Request::Resign(it) if let Some(own) = &it.leader => (Delete, &own.key, &[]),
        Request::RoleGrantPermission(it) if let Some(permission) = &it.perm => {
            (Permit, &permission.key, &permission.range_end)
        }
        Request::RoleRevokePermission(it) => (Permit, &it.key, &it.range_end),
        Request::SetQuota(it) => (Limit, &it.prefix, &[]),
        Request::DeleteQuota(it) => (Limit, &it.prefix, &[]),
        _ => return,
    };
    visit(Span::new(operation, key, range_end));
}

/// Visits the keys of a transaction's operations, and then those of its compares. With a `response`, visits only the branch that was executed, and otherwise both.
fn visit_txn<'a>(
    txn: &'a TxnRequest,
    response: Option<&TxnResponse>,
    visit: &mut impl FnMut(Span<'a>),
) {
    for (branch, succeeded) in [(&txn.success, true), (&txn.failure, false)] {
        if response.is_some_and(|it| it.succeeded != succeeded) {
            continue;
        }
        for (at, step) in branch.iter().enumerate() {
            match &step.request {
                Some(Step::RequestRange(it)) => {
                    visit(Span::new(Operation::Read, &it.key, &it.range_end))
                }
                Some(Step::RequestPut(it)) => visit(Span::new(Operation::Put, &it.key, &[])),
                Some(Step::RequestDeleteRange(it)) => {
                    visit(Span::new(Operation::Delete, &it.key, &it.range_end));
                }
                Some(Step::RequestTxn(inner)) => {
                    let answer = response.and_then(|it| match &it.responses.get(at)?.response {
                        Some(Answer::ResponseTxn(answer)) => Some(answer),
                        _ => None,
                    });
                    visit_txn(inner, answer, visit);
                }
                None => {}
            }
        }
    }
    txn.compare.iter().for_each(|it| visit(Span::new(Operation::Read, &it.key, &it.range_end)));
}

/// Returns the numbers of keys that a transaction has put and has deleted.
fn count_changes(response: &TxnResponse) -> (u64, u64) {
    let counts = response.responses.iter().map(|it| match &it.response {
        Some(Answer::ResponsePut(_)) => (1, 0),
        Some(Answer::ResponseDeleteRange(delete)) => (0, delete.deleted.cast_unsigned()),
        Some(Answer::ResponseTxn(inner)) => count_changes(inner),
        Some(Answer::ResponseRange(_)) | None => (0, 0),
    });
    counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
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
        Request::Authenticate(it) => vec![user(&it.name)],
        Request::UserAdd(it) => vec![user(&it.name)],
        Request::UserGet(it) => vec![user(&it.name)],
        Request::UserDelete(it) => vec![user(&it.name)],
        Request::UserChangePassword(it) => vec![user(&it.name)],
        Request::UserGrantRole(it) => vec![user(&it.user), role(&it.role)],
        Request::UserRevokeRole(it) => vec![user(&it.name), role(&it.role)],
        Request::RoleAdd(it) => vec![role(&it.name)],
        Request::RoleGet(it) => vec![role(&it.role)],
        Request::RoleDelete(it) => vec![role(&it.role)],
        Request::RoleGrantPermission(it) => {
            let kind =
                it.perm.as_ref().map(|it| ("permission", it.perm_type().as_str_name().into()));
            [role(&it.name)].into_iter().chain(kind).collect()
        }
        Request::RoleRevokePermission(it) => vec![role(&it.role)],
        Request::MemberAdd(it) => vec![urls(&it.peer_urls), ("learner", it.is_learner.to_string())],
        Request::MemberUpdate(it) => vec![member(it.id), urls(&it.peer_urls)],
        Request::MemberPromote(it) => vec![member(it.id)],
        Request::MemberRemove(it) => vec![member(it.id)],
        Request::MoveLeader(it) => vec![member(it.target_id)],
        Request::Remove(it) => vec![("member", it.name.clone())],
        Request::TransferLeadership(it) if !it.to.is_empty() => vec![("member", it.to.clone())],
        Request::LeaseGrant(it) => vec![("ttl", it.ttl.to_string()), lease(it.id)],
        Request::PutTtl(it) => vec![("ttl", it.ttl_s.to_string())],
        Request::LeaseRevoke(it) => vec![lease(it.id)],
        Request::Put(it) if it.lease != 0 => vec![lease(it.lease)],
        Request::Lock(LockRequest { lease: id, .. })
        | Request::Campaign(CampaignRequest { lease: id, .. }) => vec![lease(*id)],
        Request::SetQuota(it) => vec![("quota_bytes", it.quota_bytes.to_string())],
        Request::Compact(it) => vec![("revision", it.revision.to_string())],
        Request::Alarm(it) => vec![("action", it.action().as_str_name().to_owned())],
        _ => Vec::new(),
    }
}

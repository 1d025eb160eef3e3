//! Converts between the messages of etcd's API and the types of [`backend`](super::backend).
//!
//! Every write of that API is a transaction. Plain puts and deletes are logged as those of `api.KV`,
//! which are smaller.

use std::net::IpAddr;

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::backend::{Reply, Request};
use super::convert::{Outgoing, decoded, encoded_message, message};
use super::route::Method;
use super::status::{Code, Status};
use crate::proto::etcdserverpb::request_op::Request as Operation;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{self as pb, RequestOp, ResponseHeader, TxnRequest, TxnResponse};
use crate::replica::{self, ServerView};
use crate::store::{Effect, check_range, check_txn, is_read_only};
use crate::types::{Command, MAX_TXN_BYTES, MAX_VALUE_BYTES, NodeId, Revision};

/// The version of etcd whose API this is. Kubernetes asks for at least 3.5.13.
const ETCD_VERSION: &str = "3.6.0";

/// The response to a large read, which is encoded a part at a time.
#[derive(Debug)]
pub struct LargeRange(BytesMut);

impl LargeRange {
    /// Returns an empty response, with room for `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: usize) -> LargeRange {
        LargeRange(BytesMut::with_capacity(max_bytes))
    }

    /// Adds a part.
    pub fn push(&mut self, part: &pb::RangeResponse) {
        part.encode(&mut self.0).expect("the buffer grows");
    }
}

/// Decodes a request.
pub(super) fn decode(method: Method, bytes: Bytes, client: IpAddr) -> Result<Request, Status> {
    match method {
        Method::Range => {
            let request: pb::RangeRequest = decoded(bytes)?;
            check_range(&request)?;
            Ok(Request::Range { request: Box::new(request), client })
        }
        Method::Put => put(decoded(bytes)?),
        Method::DeleteRange => delete(decoded(bytes)?),
        Method::Txn => txn(decoded(bytes)?),
        Method::Compact => {
            let pb::CompactionRequest { revision, .. } = decoded(bytes)?;
            Ok(Request::Write(Command::Compact(Revision(u64::try_from(revision).unwrap_or(0)))))
        }
        Method::Hash => Ok(Request::Hash { revision: None, client }),
        Method::HashKv => {
            let pb::HashKvRequest { revision } = decoded(bytes)?;
            let revision = u64::try_from(revision).ok().filter(|revision| *revision > 0);
            Ok(Request::Hash { revision: revision.map(Revision), client })
        }
        Method::Snapshot => {
            decoded::<pb::SnapshotRequest>(bytes).map(|_| Request::Backup { client })
        }
        Method::MemberList => decoded::<pb::MemberListRequest>(bytes).map(|_| Request::Servers),
        Method::MemberRemove => {
            let pb::MemberRemoveRequest { id } = decoded(bytes)?;
            // etcd has no `min-voters`: its operators remove a dead member before they replace it.
            Ok(Request::Remove { name: NodeId(id).to_string(), is_forced: true })
        }
        Method::MoveLeader => {
            let pb::MoveLeaderRequest { target_id } = decoded(bytes)?;
            Ok(Request::TransferLeadership {
                to: NodeId(target_id).to_string(),
                may_forward: false,
            })
        }
        Method::MemberChange => Err(Status::not_done(
            Code::FailedPrecondition,
            "MEMBERS_JOIN_THEMSELVES",
            "members join by themselves: start a server with --start-join-addrs; it becomes a voter \
             once it has caught up",
        )),
        _ => Ok(Request::Status),
    }
}

fn put(request: pb::PutRequest) -> Result<Request, Status> {
    let pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = &request;
    let is_plain = *lease == 0 && !prev_kv && !ignore_value && !ignore_lease;
    let operation = |request| vec![RequestOp { request: Some(Operation::RequestPut(request)) }];
    if !is_plain || value.len() > MAX_VALUE_BYTES {
        return txn(TxnRequest { success: operation(request), ..TxnRequest::default() });
    }
    let (key, value) = (key.clone(), value.clone());
    check_txn(&TxnRequest { success: operation(request), ..TxnRequest::default() })?;
    Ok(Request::Write(Command::Set { key, value }))
}

fn delete(request: pb::DeleteRangeRequest) -> Result<Request, Status> {
    let key = request.key.clone();
    let is_plain = request.range_end.is_empty() && !request.prev_kv;
    let operation = RequestOp { request: Some(Operation::RequestDeleteRange(request)) };
    let request = txn(TxnRequest { success: vec![operation], ..TxnRequest::default() })?;
    Ok(if is_plain { Request::Write(Command::Delete { key }) } else { request })
}

fn txn(request: TxnRequest) -> Result<Request, Status> {
    // This may be more than the client sent: some numbers have several encodings.
    if request.encoded_len() > MAX_TXN_BYTES {
        let message = "etcdserver: request is too large";
        return Err(Status::not_done(Code::InvalidArgument, "REQUEST_TOO_LARGE", message));
    }
    check_txn(&request)?;
    let request = Box::new(request);
    Ok(match is_read_only(&request) {
        true => Request::ReadTxn(request),
        false => Request::Write(Command::Txn(request)),
    })
}

/// Encodes the response to a call.
pub(super) fn encode(method: Method, reply: Reply, out: &mut BytesMut) -> Result<Outgoing, Status> {
    Ok(match (method, reply) {
        (_, Reply::Failed(status)) => return Err(with_text_of_etcd(status)),
        (Method::Range, Reply::Range(response)) => message(&*response, out),
        (Method::Range, Reply::LargeRange(range)) => encoded_message(range.0.freeze(), out),
        (Method::Compact, Reply::Written { header, .. }) => {
            message(&pb::CompactionResponse { header: Some(header) }, out)
        }
        (Method::Put, Reply::Written { header, effect }) => {
            let prev_kv = match only_response(effect) {
                Some(Response::ResponsePut(response)) => response.prev_kv,
                _ => None,
            };
            message(&pb::PutResponse { header: Some(header), prev_kv }, out)
        }
        (Method::DeleteRange, Reply::Written { header, effect }) => {
            let deleted = i64::from(effect == Effect::Changed);
            let response = match only_response(effect) {
                Some(Response::ResponseDeleteRange(response)) => response,
                _ => pb::DeleteRangeResponse { deleted, ..pb::DeleteRangeResponse::default() },
            };
            message(&pb::DeleteRangeResponse { header: Some(header), ..response }, out)
        }
        (Method::Txn, Reply::Written { header, effect: Effect::Txn(response) }) => {
            message(&TxnResponse { header: Some(header), ..*response }, out)
        }
        (Method::HashKv, Reply::Hash(response)) => message(&response, out),
        (Method::Hash, Reply::Hash(pb::HashKvResponse { header, hash, .. })) => {
            message(&pb::HashResponse { header, hash }, out)
        }
        (Method::Snapshot, Reply::Backup(receiver)) => Outgoing::Backup(receiver),
        (Method::MemberList, Reply::Servers(header, servers, scheme)) => {
            let members = members(servers, scheme);
            message(&pb::MemberListResponse { header: Some(header), members }, out)
        }
        (Method::MemberRemove, Reply::Servers(header, servers, scheme)) => {
            let members = members(servers, scheme);
            message(&pb::MemberRemoveResponse { header: Some(header), members }, out)
        }
        (Method::MoveLeader, Reply::Done) => message(&pb::MoveLeaderResponse { header: None }, out),
        (Method::EtcdStatus, Reply::Status(status)) => message(&status_response(&status), out),
        (Method::Alarm, Reply::Status(status)) => {
            message(&pb::AlarmResponse { header: Some(header(&status)), alarms: Vec::new() }, out)
        }
        (Method::Defragment, Reply::Status(status)) => {
            message(&pb::DefragmentResponse { header: Some(header(&status)) }, out)
        }
        (method, _) => {
            debug_assert!(false, "{method:?} got an answer of another kind");
            return Err(Status::lost_reply(method.outcome_if_late()));
        }
    })
}

/// Returns the response of a transaction with one operation.
fn only_response(effect: Effect) -> Option<Response> {
    match effect {
        Effect::Txn(mut response) => response.responses.pop()?.response,
        Effect::Changed | Effect::Unchanged => None,
    }
}

fn members(servers: Vec<ServerView>, scheme: &str) -> Vec<pb::Member> {
    let member = |server: ServerView| pb::Member {
        id: server.id.0,
        name: server.name,
        peer_urls: vec![format!("{scheme}://{}", server.peer_addr)],
        client_urls: vec![format!("{scheme}://{}", server.rpc_addr)],
        is_learner: !server.is_voter,
    };
    servers.into_iter().map(member).collect()
}

fn header(status: &replica::Status) -> ResponseHeader {
    ResponseHeader {
        cluster_id: status.cluster.map_or(0, |cluster| cluster.0),
        member_id: status.id.0,
        revision: status.revision.0.cast_signed(),
        raft_term: status.term.0,
    }
}

fn status_response(status: &replica::Status) -> pb::StatusResponse {
    let no_leader = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
    pb::StatusResponse {
        header: Some(header(status)),
        version: ETCD_VERSION.to_owned(),
        db_size: status.payload_bytes as i64,
        leader: status.leader.map_or(0, |leader| leader.0),
        raft_index: status.commit.0,
        raft_term: status.term.0,
        raft_applied_index: status.applied.0,
        errors: no_leader.into_iter().collect(),
        db_size_in_use: status.payload_bytes as i64,
        is_learner: status.role == replica::Role::Learner,
        storage_version: ETCD_VERSION.to_owned(),
        db_size_quota: 0,
    }
}

/// Replaces the text of a failure by etcd's, because clients compare it. The details stay.
fn with_text_of_etcd(mut status: Status) -> Status {
    let text = match status.reason {
        "NO_LEADER" | "NOT_A_MEMBER" => "etcdserver: no leader",
        "OUTCOME_UNKNOWN" => {
            "etcdserver: request timed out, possibly due to previous leader failure"
        }
        "OVERLOADED" => "etcdserver: too many requests",
        "DISK_FULL" | "MEMORY_FULL" => "etcdserver: mvcc: database space exceeded",
        "SHUTTING_DOWN" => "etcdserver: server stopped",
        "NOT_LEADER" => "etcdserver: not leader",
        "NO_SUCH_MEMBER" => "etcdserver: member not found",
        "NOT_UPGRADED" => "etcdserver: not capable",
        _ => return status,
    };
    text.clone_into(&mut status.message);
    status
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_request_that_is_too_large_to_be_logged_is_refused() {
        let delete = |end_bytes: usize| {
            let range_end = vec![b'x'; end_bytes].into();
            let request =
                pb::DeleteRangeRequest { key: "a".into(), range_end, ..Default::default() };
            let bytes = Bytes::from(request.encode_to_vec());
            decode(Method::DeleteRange, bytes, Ipv4Addr::LOCALHOST.into()).map(|_| ())
        };
        let refused = delete(MAX_TXN_BYTES - 8).expect_err("the transaction around it is larger");
        assert_eq!(refused.reason, "REQUEST_TOO_LARGE");
    }
}

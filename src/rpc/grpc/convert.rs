//! Converts between the messages of `proto/` and the types of [`backend`](super::backend).

use std::net::IpAddr;

use bytes::{BufMut, Bytes, BytesMut};
use prost::{Message, encode_length_delimiter, length_delimiter_len};
use tokio::sync::mpsc::Receiver;

use super::backend::{BackupChunk, HealthService, ListChunk, Reply, Request};
use super::etcd;
use super::framing::put_prefix;
use super::route::Method;
use super::status::Status;
use crate::proto::grpc::health::v1::health_check_response::ServingStatus;
use crate::proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::proto::{api, mokv};
use crate::replica::{self, ServerView};
use crate::store::{Effect, Version};
use crate::types::{Command, MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// Values from this size on are sent without a copy. The store and a slow client's send buffer then
/// share the bytes.
const SHARED_VALUE_BYTES: usize = 8 << 10;
/// The largest message that is encoded in the buffer of a connection, which keeps its size.
const MAX_BUFFERED_BYTES: usize = 64 << 10;

/// The decoded request of a call with one request message.
#[derive(Debug, PartialEq)]
pub(super) enum Incoming {
    /// A request to the store.
    Backend(Request),
    /// A health check. `service` is `None` if the name is unknown.
    Check { name: String, service: Option<HealthService> },
    /// A health watch. `None` if the name is unknown.
    Watch(Option<HealthService>),
}

/// A successful response.
pub(super) enum Outgoing {
    /// One framed message in two consecutive parts. `shared` may be empty.
    Message { head: Bytes, shared: Bytes },
    /// A stream of keys.
    List(Receiver<ListChunk>),
    /// A stream of the bytes of a file.
    Backup(Receiver<BackupChunk>),
}

/// Decodes the only request message of a call.
///
/// # Panics
/// For [`Method::Reflection`], which takes a stream of messages.
pub(super) fn decode(method: Method, message: Bytes, client: IpAddr) -> Result<Incoming, Status> {
    let request = match method {
        method if method.is_etcd() => etcd::decode(method, message, client)?,
        Method::Get => {
            let api::GetRequest { key, stale } = decoded(message)?;
            Request::Get { key: checked_key(key)?, stale }
        }
        Method::Set => {
            let api::SetRequest { key, value } = decoded(message)?;
            if value.len() > MAX_VALUE_BYTES {
                return Err(Status::value_too_large(value.len()));
            }
            Request::Write(Command::Set { key: checked_key(key)?, value })
        }
        Method::Delete => {
            let api::DeleteRequest { key } = decoded(message)?;
            Request::Write(Command::Delete { key: checked_key(key)? })
        }
        Method::List => decoded::<()>(message).map(|()| Request::List { client })?,
        Method::GetServers => decoded::<()>(message).map(|()| Request::Servers)?,
        Method::Status => decoded::<mokv::v1::StatusRequest>(message).map(|_| Request::Status)?,
        Method::Leave => {
            let mokv::v1::LeaveRequest { force } = decoded(message)?;
            Request::Leave { is_forced: force }
        }
        Method::Remove => {
            let mokv::v1::RemoveRequest { name, force } = decoded(message)?;
            Request::Remove { name, is_forced: force }
        }
        Method::TransferLeadership => {
            let mokv::v1::TransferLeadershipRequest { to } = decoded(message)?;
            Request::TransferLeadership { to, may_forward: true }
        }
        Method::HealthCheck => {
            let HealthCheckRequest { service: name } = decoded(message)?;
            let service = HealthService::by_name(&name);
            return Ok(Incoming::Check { name, service });
        }
        Method::HealthWatch => {
            let HealthCheckRequest { service } = decoded(message)?;
            return Ok(Incoming::Watch(HealthService::by_name(&service)));
        }
        _ => unreachable!("reflection reads its messages itself"),
    };
    Ok(Incoming::Backend(request))
}

/// Encodes the response to a call. `key` is the key of a `Get`.
pub(super) fn encode(
    method: Method,
    key: &[u8],
    reply: Reply,
    out: &mut BytesMut,
) -> Result<Outgoing, Status> {
    match (method, reply) {
        (method, reply) if method.is_etcd() => etcd::encode(method, reply, out),
        (_, Reply::Failed(status)) => Err(status),
        (Method::Get, Reply::Value { value, revision }) => {
            Ok(value_message(key, value, revision, out))
        }
        (Method::Set, Reply::Written { header, .. }) => {
            let revision = header.revision.cast_unsigned();
            Ok(message(&api::SetResponse { ok: true, revision }, out))
        }
        (Method::Delete, Reply::Written { header, effect }) => {
            let (revision, deleted) = (header.revision.cast_unsigned(), effect == Effect::Changed);
            Ok(message(&api::DeleteResponse { ok: true, revision, deleted }, out))
        }
        (Method::List, Reply::List(receiver)) => Ok(Outgoing::List(receiver)),
        (Method::GetServers, Reply::Servers(_, servers, _)) => {
            let alive =
                servers.iter().filter(|it| it.is_alive).map(|it| it.id.to_string()).collect();
            let servers = servers.into_iter().map(server).collect();
            Ok(message(&api::GetServersResponse { servers, alive }, out))
        }
        (Method::Status, Reply::Status(info)) => Ok(message(&status_response(*info), out)),
        (Method::Leave, Reply::Servers(..)) => Ok(message(&mokv::v1::LeaveResponse {}, out)),
        (Method::Remove, Reply::Servers(..)) => Ok(message(&mokv::v1::RemoveResponse {}, out)),
        (Method::TransferLeadership, Reply::Done) => {
            Ok(message(&mokv::v1::TransferLeadershipResponse {}, out))
        }
        // A reply of the wrong kind is a bug in the store, but no reason to stop serving.
        (method, _) => {
            debug_assert!(false, "{method:?} got an answer of another kind");
            Err(Status::lost_reply(method.outcome_if_late()))
        }
    }
}

/// Appends one framed item of a list. Omits keys that are not UTF-8.
/// Only etcd's API can write them.
pub(super) fn put_list_item(version: &Version, out: &mut BytesMut) {
    if std::str::from_utf8(version.key()).is_ok() {
        put_value_head(version.key(), version.value().len(), version.revision().0, out);
        out.put_slice(version.value());
    }
}

/// Encodes a framed health response. `None` means that the service does not exist.
pub(super) fn health_message(serving: Option<bool>, out: &mut BytesMut) -> Bytes {
    let status = match serving {
        Some(true) => ServingStatus::Serving,
        Some(false) => ServingStatus::NotServing,
        None => ServingStatus::ServiceUnknown,
    };
    framed(&HealthCheckResponse { status: status as i32 }, out)
}

/// Encodes one message with its prefix. `out` is the buffer that the bytes are split off from.
pub(super) fn framed(message: &impl Message, out: &mut BytesMut) -> Bytes {
    put_prefix(out, message.encoded_len());
    message.encode(out).expect("BytesMut grows as needed");
    out.split().freeze()
}

/// Encodes the only message of a response.
pub(super) fn message(message: &impl Message, out: &mut BytesMut) -> Outgoing {
    if message.encoded_len() > MAX_BUFFERED_BYTES {
        return encoded_message(message.encode_to_vec().into(), out);
    }
    Outgoing::Message { head: framed(message, out), shared: Bytes::new() }
}

/// Adds the prefix to the only message of a response.
pub(super) fn encoded_message(body: Bytes, out: &mut BytesMut) -> Outgoing {
    put_prefix(out, body.len());
    Outgoing::Message { head: out.split().freeze(), shared: body }
}

pub(super) fn decoded<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(Status::malformed_message)
}

fn checked_key(key: String) -> Result<Bytes, Status> {
    if (1..=MAX_KEY_BYTES).contains(&key.len()) {
        Ok(Bytes::from(key))
    } else {
        Err(Status::invalid_key(key.len()))
    }
}

fn value_message(key: &[u8], value: Bytes, revision: u64, out: &mut BytesMut) -> Outgoing {
    put_value_head(key, value.len(), revision, out);
    if value.len() >= SHARED_VALUE_BYTES {
        return Outgoing::Message { head: out.split().freeze(), shared: value };
    }
    out.put_slice(&value);
    Outgoing::Message { head: out.split().freeze(), shared: Bytes::new() }
}

/// Appends the prefix and an `api.GetResponse` up to the bytes of its value, which the caller adds.
///
/// Encoding by hand, value last, avoids a copy of key and value into a message.
fn put_value_head(key: &[u8], value_bytes: usize, revision: u64, out: &mut BytesMut) {
    // Field numbers 1, 2 and 3 with their wire types: length-delimited, length-delimited, varint.
    const KEY: u8 = 1 << 3 | 2;
    const VALUE: u8 = 2 << 3 | 2;
    const REVISION: u8 = 3 << 3;
    // Both a length delimiter and a revision are varints.
    let revision = usize::try_from(revision).expect("a usize has 64 bits here");
    let length = 3
        + length_delimiter_len(key.len())
        + key.len()
        + length_delimiter_len(revision)
        + length_delimiter_len(value_bytes)
        + value_bytes;
    out.reserve(super::framing::PREFIX_BYTES + length);
    put_prefix(out, length);
    let mut put_varint = |tag: u8, number: usize, bytes: &[u8]| {
        out.put_u8(tag);
        encode_length_delimiter(number, out).expect("room was reserved");
        out.put_slice(bytes);
    };
    put_varint(KEY, key.len(), key);
    put_varint(REVISION, revision, &[]);
    put_varint(VALUE, value_bytes, &[]);
}

fn server(server: ServerView) -> api::Server {
    api::Server {
        id: server.name,
        rpc_addr: server.rpc_addr,
        is_leader: server.is_leader,
        node_id: server.id.to_string(),
        is_voter: server.is_voter,
    }
}

fn status_response(status: replica::Status) -> mokv::v1::StatusResponse {
    mokv::v1::StatusResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        name: status.name,
        node_id: status.id.to_string(),
        cluster_id: status.cluster.map(|id| id.to_string()).unwrap_or_default(),
        role: status.role.as_ref().to_owned(),
        leader: status.leader_name,
        term: status.term.0,
        commit_index: status.commit.0,
        applied_index: status.applied.0,
        last_index: status.last_index.0,
        snapshot_index: status.snapshot_index.0,
        revision: status.revision.0,
        keys: status.keys,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    use crate::rpc::grpc::framing::PREFIX_BYTES;
    use crate::rpc::grpc::status::{Code, Outcome};

    fn set(key: String, value: Vec<u8>) -> Result<Incoming, Status> {
        let message = api::SetRequest { key, value: value.into() }.encode_to_vec();
        decode(Method::Set, message.into(), CLIENT)
    }

    fn joined(outgoing: Result<Outgoing, Status>) -> Vec<u8> {
        match outgoing {
            Ok(Outgoing::Message { head, shared }) => [head, shared].concat(),
            Ok(Outgoing::List(_) | Outgoing::Backup(_)) => panic!("a stream is no message"),
            Err(status) => panic!("{status:?}"),
        }
    }

    #[test]
    fn keys_and_values_are_accepted_up_to_their_limits() {
        let key = |bytes| "k".repeat(bytes);
        assert!(set(key(1), vec![]).is_ok());
        assert!(set(key(MAX_KEY_BYTES), vec![0; MAX_VALUE_BYTES]).is_ok());
        for refused in [
            set(key(0), vec![]),
            set(key(MAX_KEY_BYTES + 1), vec![]),
            set(key(1), vec![0; MAX_VALUE_BYTES + 1]),
        ] {
            let status = refused.unwrap_err();
            assert_eq!((status.code, status.outcome), (Code::InvalidArgument, Outcome::NotDone));
        }
    }

    #[test]
    fn a_key_that_is_not_utf8_is_malformed() {
        let refused =
            decode(Method::Get, Bytes::from_static(&[0x0a, 1, 0xff]), CLIENT).unwrap_err();
        assert_eq!((refused.code, refused.reason), (Code::InvalidArgument, "MALFORMED_MESSAGE"));
    }

    #[test]
    fn a_large_value_is_not_copied() {
        let value = Bytes::from(vec![7; SHARED_VALUE_BYTES]);
        let reply = Reply::Value { value: value.clone(), revision: 1 };
        let encoded = encode(Method::Get, b"k", reply, &mut BytesMut::new());
        let Ok(Outgoing::Message { shared, .. }) = encoded else { panic!("no message") };
        assert_eq!(shared.as_ptr(), value.as_ptr());
    }

    proptest! {
        #[test]
        fn a_value_reads_back_with_its_key_and_revision(
            key in ".{1,40}",
            value in proptest::collection::vec(any::<u8>(), 0..300),
            shared in any::<bool>(),
            revision in any::<u64>(),
        ) {
            let value = if shared { value.repeat(100) } else { value };
            let reply = Reply::Value { value: value.clone().into(), revision };
            let bytes = joined(encode(Method::Get, key.as_bytes(), reply, &mut BytesMut::new()));
            let length = u32::from_be_bytes(bytes[1..PREFIX_BYTES].try_into().unwrap());
            prop_assert_eq!((bytes[0], length as usize), (0, bytes.len() - PREFIX_BYTES));
            let message = api::GetResponse::decode(&bytes[PREFIX_BYTES..]).unwrap();
            prop_assert_eq!(message, api::GetResponse { key, value: value.into(), revision });
        }

        #[test]
        fn garbage_never_panics(message in proptest::collection::vec(any::<u8>(), 0..60)) {
            for method in [Method::Get, Method::Set, Method::List, Method::HealthWatch] {
                let _ = decode(method, Bytes::from(message.clone()), CLIENT);
            }
        }
    }
}

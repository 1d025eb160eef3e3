//! Sends messages of the client API to one specific member. The client crate is not used, because
//! it would fail over to another member.

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, Bytes};
use prost::Message;

use crate::grpc::{self, RawGrpcRequest, RawGrpcResponse};

/// `api.SetRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct SetRequest {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// `api.GetRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct GetRequest {
    #[prost(string, tag = "1")]
    pub key: String,
}

/// `api.GetRequest` of a read that may be stale.
#[derive(Clone, PartialEq, Message)]
pub struct StaleGetRequest {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(bool, tag = "2")]
    pub stale: bool,
}

/// `api.GetResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct GetResponse {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// The listed keys, each with its value and the revision of the write that set it.
pub type Items = BTreeMap<String, (Bytes, u64)>;

/// Makes a call with one message and no extra headers.
pub async fn call(addr: &str, path: &str, message: &impl Message) -> io::Result<RawGrpcResponse> {
    let body = grpc::framed(&message.encode_to_vec());
    grpc::call(addr, &RawGrpcRequest { path, headers: &[], body }).await
}

/// Returns all keys that the member at `addr` lists, or an error if the list does not end with OK.
pub async fn list(addr: &str) -> Result<Items, String> {
    let response = call(addr, "/api.KV/List", &()).await.map_err(|error| error.to_string())?;
    if response.status != Some(0) {
        return Err(format!("list ended with {:?}: {}", response.status, response.message));
    }
    let mut items = Items::new();
    let mut rest = response.body;
    while rest.has_remaining() {
        assert_eq!(rest.get_u8(), 0, "a message came compressed");
        let len = rest.get_u32() as usize;
        let item = GetResponse::decode(rest.split_to(len)).expect("a listed item decodes");
        let key = item.key.clone();
        let twice = items.insert(item.key, (item.value, item.revision));
        assert!(twice.is_none(), "{key} is listed twice");
    }
    Ok(items)
}

/// Decodes the only message of a response that must have the status OK.
pub fn decode<M: Message + Default>(response: &RawGrpcResponse) -> M {
    assert_eq!(response.status, Some(0), "{}", response.message);
    M::decode(&response.body[5..]).expect("a response decodes")
}

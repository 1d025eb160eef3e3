//! Looks up the request and response types of a method in the protobuf descriptors that are
//! embedded in the binary.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

use crate::proto::DESCRIPTORS;
use crate::service::Method;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build has checked them"));

pub(super) fn describe(method: Method) -> MethodDescriptor {
    let descriptor = method.path()[1..].split_once('/').and_then(|(service, name)| {
        POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
    });
    descriptor.expect("the protos declare each method")
}

/// Returns the type as which the JSON of a request is parsed.
///
/// Parsing ignores unknown fields, so the `ttl` of a put would be lost without an error. etcd's
/// `Put` and `Txn` are therefore parsed with the extensions, which decoding then rejects.
pub(super) fn request_type(method: Method) -> MessageDescriptor {
    let extended = match method {
        Method::Put => "mokv.v1.PutRequest",
        Method::Txn => "mokv.v1.TxnRequest",
        _ => return describe(method).input(),
    };
    POOL.get_message_by_name(extended).expect("the protos declare it")
}

/// Returns true if the method streams its responses, which JSON sends as one line per message.
pub(in crate::rpc::client_port) fn is_stream(method: Method) -> bool {
    describe(method).is_server_streaming()
}

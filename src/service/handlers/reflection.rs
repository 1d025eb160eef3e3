//! Serves gRPC reflection: lists the services and returns the files that define them.
//!
//! The messages of v1 and v1alpha are the same on the wire, so one implementation serves both.
//! The descriptors of all files are embedded from `proto/generated`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, FileDescriptor};

use crate::proto::DESCRIPTORS;
use crate::proto::grpc::reflection::v1 as wire;
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, StreamStep, Suspend,
};
use crate::service::error::GrpcCode;
use wire::server_reflection_request::MessageRequest;
use wire::server_reflection_response::MessageResponse;

static REGISTRY: LazyLock<DescriptorRegistry> = LazyLock::new(DescriptorRegistry::of_server);

pub(crate) fn info(
    _: &wire::ServerReflectionRequest,
    _: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<wire::ServerReflectionRequest, wire::ServerReflectionResponse>> {
    Ok(HandlerReply::Stream(Box::<ReflectionStream>::default()))
}

/// Returns whether this server has a gRPC service with this full name.
pub(crate) fn has_service(name: &str) -> bool {
    REGISTRY.services.contains(name)
}

/// Responds to the reflection requests of one stream, in order.
#[derive(Default)]
struct ReflectionStream {
    requests: VecDeque<wire::ServerReflectionRequest>,
    has_ended: bool,
}

impl CallStream<wire::ServerReflectionRequest, wire::ServerReflectionResponse>
    for ReflectionStream
{
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<wire::ServerReflectionResponse>> {
        let Some(request) = self.requests.front() else {
            return if self.has_ended {
                Ok(StreamStep::End)
            } else {
                Err(Suspend::WaitForEvent(None))
            };
        };
        let response = REGISTRY.response(request.clone());
        cx.reserve(BudgetKind::ResponseBytes, response.encoded_len())?;
        self.requests.pop_front();
        Ok(StreamStep::More(response))
    }

    fn accepts_messages(&self) -> bool {
        self.requests.is_empty()
    }

    fn receive(&mut self, messages: Vec<wire::ServerReflectionRequest>) {
        *self = ReflectionStream { has_ended: messages.is_empty(), requests: messages.into() };
    }
}

/// The descriptors of all services of this server.
#[derive(Default)]
struct DescriptorRegistry {
    files: BTreeMap<String, ProtoFile>,
    /// The file that defines each service, method, message, field and enum, by full name.
    file_of_symbol: BTreeMap<String, String>,
    /// The full names of all messages.
    messages: BTreeSet<String>,
    /// The full names of all services.
    services: BTreeSet<String>,
}

struct ProtoFile {
    descriptor: Bytes,
    imports: Vec<String>,
}

impl DescriptorRegistry {
    /// Returns the registry of the embedded descriptors.
    fn of_server() -> DescriptorRegistry {
        let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build has checked them");
        let mut registry = DescriptorRegistry::default();
        let mut define = |symbol: &str, file: FileDescriptor| {
            registry.file_of_symbol.insert(symbol.to_owned(), file.name().to_owned());
        };

        for message in pool.all_messages() {
            define(message.full_name(), message.parent_file());
            message.fields().for_each(|field| define(field.full_name(), field.parent_file()));
            registry.messages.insert(message.full_name().to_owned());
        }

        for enumeration in pool.all_enums() {
            define(enumeration.full_name(), enumeration.parent_file());
            enumeration.values().for_each(|value| define(value.full_name(), value.parent_file()));
        }

        for service in pool.services() {
            define(service.full_name(), service.parent_file());
            service.methods().for_each(|method| define(method.full_name(), method.parent_file()));
            registry.services.insert(service.full_name().to_owned());
        }

        for file in pool.file_descriptor_protos() {
            let descriptor = file.encode_to_vec().into();
            let imports = file.dependency.clone();
            registry.files.insert(file.name().to_owned(), ProtoFile { descriptor, imports });
        }
        registry
    }

    /// Returns the response to one request of a stream.
    fn response(&self, request: wire::ServerReflectionRequest) -> wire::ServerReflectionResponse {
        let response = match &request.message_request {
            Some(MessageRequest::ListServices(_)) => Ok(self.list_services()),
            Some(MessageRequest::FileByFilename(name)) => self.file(name),
            Some(MessageRequest::FileContainingSymbol(symbol)) => self.file_of_symbol(symbol),
            Some(MessageRequest::FileContainingExtension(asked)) => Err(not_found(format!(
                "no file extends {} with field {}",
                asked.containing_type, asked.extension_number
            ))),
            Some(MessageRequest::AllExtensionNumbersOfType(name)) => self.extensions(name),
            None => Err(wire::ErrorResponse {
                error_code: GrpcCode::InvalidArgument as i32,
                error_message: "the request asks for nothing this server knows".to_owned(),
            }),
        };
        wire::ServerReflectionResponse {
            valid_host: request.host.clone(),
            original_request: Some(request),
            message_response: Some(response.unwrap_or_else(MessageResponse::ErrorResponse)),
        }
    }

    fn list_services(&self) -> MessageResponse {
        let service =
            self.services.iter().map(|name| wire::ServiceResponse { name: name.clone() }).collect();
        MessageResponse::ListServicesResponse(wire::ListServiceResponse { service })
    }

    fn file_of_symbol(&self, symbol: &str) -> Result<MessageResponse, wire::ErrorResponse> {
        match self.file_of_symbol.get(symbol) {
            Some(file) => self.file(file),
            None => Err(not_found(format!("no file defines {symbol}"))),
        }
    }

    /// Returns a file with all its imports, so that the client needs no second request.
    fn file(&self, name: &str) -> Result<MessageResponse, wire::ErrorResponse> {
        if !self.files.contains_key(name) {
            return Err(not_found(format!("there is no file {name}")));
        }
        let mut names = vec![name];
        // `names` is also the work list: the imports of the files from `next` on are still to be
        // added.
        let mut next = 0;
        while next < names.len() {
            for import in &self.files[names[next]].imports {
                if !names.contains(&import.as_str()) {
                    names.push(import);
                }
            }
            next += 1;
        }
        let file_descriptor_proto =
            names.into_iter().map(|name| self.files[name].descriptor.clone()).collect();
        Ok(MessageResponse::FileDescriptorResponse(wire::FileDescriptorResponse {
            file_descriptor_proto,
        }))
    }

    /// Returns an empty list of extensions for a known message. proto3 allows extensions only for
    /// options, and this server defines none.
    fn extensions(&self, name: &str) -> Result<MessageResponse, wire::ErrorResponse> {
        if !self.messages.contains(name) {
            return Err(not_found(format!("there is no message {name}")));
        }
        Ok(MessageResponse::AllExtensionNumbersResponse(wire::ExtensionNumberResponse {
            base_type_name: name.to_owned(),
            extension_number: Vec::new(),
        }))
    }
}

fn not_found(error_message: String) -> wire::ErrorResponse {
    wire::ErrorResponse { error_code: GrpcCode::NotFound as i32, error_message }
}

#[cfg(test)]
mod tests {
    use prost_types::{FileDescriptorProto, FileDescriptorSet};

    use super::*;

    fn ask(request: MessageRequest) -> MessageResponse {
        let request = wire::ServerReflectionRequest {
            host: "here".to_owned(),
            message_request: Some(request),
        };
        let response = DescriptorRegistry::of_server().response(request.clone());
        assert_eq!(response.original_request, Some(request));
        response.message_response.unwrap()
    }

    fn files(response: MessageResponse) -> Vec<String> {
        let MessageResponse::FileDescriptorResponse(response) = response else {
            panic!("{response:?} holds no files")
        };
        let name =
            |bytes: &Bytes| FileDescriptorProto::decode(bytes.clone()).unwrap().name.unwrap();
        response.file_descriptor_proto.iter().map(name).collect()
    }

    fn error_code(response: MessageResponse) -> i32 {
        let MessageResponse::ErrorResponse(error) = response else { panic!("{response:?}") };
        error.error_code
    }

    #[test]
    fn every_service_is_listed() {
        let MessageResponse::ListServicesResponse(list) =
            ask(MessageRequest::ListServices("*".to_owned()))
        else {
            panic!("no list")
        };
        let names: Vec<_> = list.service.into_iter().map(|service| service.name).collect();
        assert_eq!(
            names,
            [
                "api.KV",
                "etcdserverpb.Auth",
                "etcdserverpb.Cluster",
                "etcdserverpb.KV",
                "etcdserverpb.Lease",
                "etcdserverpb.Maintenance",
                "etcdserverpb.Watch",
                "grpc.health.v1.Health",
                "grpc.reflection.v1.ServerReflection",
                "grpc.reflection.v1alpha.ServerReflection",
                "mokv.v1.Admin",
                "mokv.v1.KV",
                "mokv.v1.Pipeline",
                "v3electionpb.Election",
                "v3lockpb.Lock",
            ]
        );
    }

    #[test]
    fn every_method_of_the_protos_has_a_row_of_its_shape() {
        use crate::service::{CallShape, Method};
        for file in FileDescriptorSet::decode(DESCRIPTORS).unwrap().file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let shape = Method::by_path(&path).expect(&path).properties().shape;
                    assert_eq!(method.client_streaming(), shape == CallShape::Duplex, "{path}");
                    assert_eq!(
                        method.server_streaming(),
                        !matches!(shape, CallShape::Unary | CallShape::Wait),
                        "{path}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_symbol_gives_its_file_and_what_that_imports() {
        for symbol in ["api.KV", "api.KV.Set", "api.SetRequest", "api.SetRequest.key"] {
            let found = files(ask(MessageRequest::FileContainingSymbol(symbol.to_owned())));
            assert_eq!(found, ["kv.proto", "google/protobuf/empty.proto"], "{symbol}");
        }
        let status = "grpc.health.v1.HealthCheckResponse.SERVING".to_owned();
        let found = files(ask(MessageRequest::FileContainingSymbol(status)));
        assert_eq!(found, ["grpc/health/v1/health.proto"]);
    }

    #[test]
    fn a_file_is_found_by_its_path() {
        let found = files(ask(MessageRequest::FileByFilename("mokv/v1/admin.proto".to_owned())));
        assert_eq!(found, ["mokv/v1/admin.proto"]);
    }

    #[test]
    fn unknown_files_and_symbols_are_not_found() {
        let name = || "no.Such".to_owned();
        let extension = wire::ExtensionRequest {
            containing_type: "api.GetRequest".into(),
            extension_number: 9,
        };
        for request in [
            MessageRequest::FileByFilename(name()),
            MessageRequest::FileContainingSymbol(name()),
            MessageRequest::AllExtensionNumbersOfType(name()),
            MessageRequest::FileContainingExtension(extension),
        ] {
            assert_eq!(error_code(ask(request)), 5);
        }
    }

    #[test]
    fn a_message_has_no_extensions() {
        let asked = MessageRequest::AllExtensionNumbersOfType("api.GetRequest".to_owned());
        let MessageResponse::AllExtensionNumbersResponse(response) = ask(asked) else { panic!() };
        assert!(response.extension_number.is_empty());
    }
}

//! Lists every method of the server in one table, from which routing, permissions and metrics
//! follow. A new method needs its proto definition, one row here, and one handler.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use prost::Message;
use strum::{AsRefStr, VariantArray};

use super::context::{CallStream, HandlerContext, HandlerReply, HandlerResult, StreamStep};
use super::decoding::RepeatedFields;
use super::error::{ApiFamily, Error, WriteOutcome};
use super::handlers::range::RangeChunk;
use super::handlers::{
    admin, auth, backup, browse, cluster, election, health, key_list, key_ttl, kv, lease, lock,
    maintenance, native, overview, quota, range, range_stream, reflection, top, watch,
};
use super::response::{
    EncodeResponse, GetResponses, MessageChunk, ResponseBatch, WatchChunk, WritePrefixFn,
};
use crate::proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::proto::grpc::reflection::v1::{ServerReflectionRequest, ServerReflectionResponse};
use crate::proto::mokv::v1;
use crate::proto::{api, etcdserverpb as pb, v3electionpb, v3lockpb};
use crate::store::{TxnLimits, has_extensions, is_extended_put};

/// Defines [`Method`], [`Request`] and [`Response`], each with a variant for each row.
///
/// A row has these columns, in order:
///
/// 1. The name of the method.
/// 2. Its [`ApiFamily`], [`AccessLevel`], [`RequiredPermission`], [`MethodMode`] and [`CallShape`].
/// 3. Its gRPC paths, and then its HTTP paths below `/v3/` in brackets.
/// 4. After `=>`: its handler, request type and response type.
///
/// A method without a path is reachable only through `/kv/` (`key_call.rs`), and its messages are
/// not part of the public API.
macro_rules! methods {
    ($(
        $name:ident: $api:ident $access:ident $right:ident $mode:ident $shape:ident $($path:literal)|* [$($http:literal),*]
            => $handler:path, $request:ty, $response:ty;
    )+) => {
        /// A method of this server. The name of the variant is its label in the metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, AsRefStr, VariantArray)]
        pub enum Method { $(#[doc = stringify!($name)] $(#[doc = $path])* $name),+ }

        /// A decoded message of a client.
        #[derive(Clone, Debug)]
        pub enum Request { $(#[doc = stringify!($name)] $(#[doc = $path])* $name($request)),+ }

        /// A response, or one chunk of a large response.
        #[derive(Debug)]
        pub enum Response { $(#[doc = stringify!($name)] $(#[doc = $path])* $name($response)),+ }

        impl Method {
            /// Returns the method at a gRPC path.
            #[must_use]
            pub fn by_path(path: &str) -> Option<Method> {
                match path {
                    $($($path => Some(Method::$name),)*)+
                    _ => None,
                }
            }

            /// Returns the method at an HTTP path below `/v3/`.
            #[must_use]
            pub fn by_http_path(path: &str) -> Option<Method> {
                match path {
                    $($($http => Some(Method::$name),)*)+
                    _ => None,
                }
            }

            /// Returns the method's first gRPC path, or `/kv/` if it has none.
            #[must_use]
            pub fn path(self) -> &'static str {
                match self { $(Method::$name => [$($path,)* "/kv/"][0]),+ }
            }

            /// Returns the method's HTTP paths below `/v3/`.
            #[must_use]
            pub fn http_paths(self) -> &'static [&'static str] {
                match self { $(Method::$name => &[$($http),*]),+ }
            }

            /// Returns the method's properties from the table of methods.
            #[must_use]
            pub fn properties(self) -> MethodProperties {
                match self {
                    $(Method::$name => MethodProperties {
                        api: ApiFamily::$api,
                        access: AccessLevel::$access,
                        permission: RequiredPermission::$right,
                        mode: MethodMode::$mode,
                        shape: CallShape::$shape,
                    }),+
                }
            }

            /// Decodes a request.
            ///
            /// # Errors
            /// When the bytes are not a valid request of this method, or the request has too many
            /// operations, or an extension that its method lacks.
            pub fn decode(self, message: Bytes, limits: TxnLimits) -> Result<Request, Error> {
                self.repeated_fields().map(|repeated_fields| repeated_fields.check(&message, limits)).transpose()?;
                match self { $(Method::$name => Message::decode(message).map(Request::$name)),+ }
                    .map_err(|error| Error::MalformedMessage(error.to_string()))
                    .and_then(Request::reject_misplaced_extensions)
            }
        }

        impl Request {
            /// Returns the method of this request.
            #[must_use]
            pub fn method(&self) -> Method {
                match self { $(Request::$name(_) => Method::$name),+ }
            }

            pub(super) fn len_bytes(&self) -> usize {
                match self { $(Request::$name(request) => request.encoded_len()),+ }
            }

            pub(super) fn handle(&self, cx: &mut HandlerContext<'_>) -> HandlerResult<HandlerReply<Request, Response>> {
                Ok(match self {
                    $(Request::$name(request) => {
                        let unwrap = |message| match message {
                            Request::$name(message) => message,
                            _ => unreachable!("the messages of a call have one type"),
                        };
                        erase($handler(request, cx)?.into(), unwrap, Response::$name)
                    })+
                })
            }
        }

        impl EncodeResponse for Response {
            fn messages(&self) -> usize {
                match self { $(Response::$name(response) => response.messages()),+ }
            }

            fn len_bytes(&self) -> usize {
                match self { $(Response::$name(response) => response.len_bytes()),+ }
            }

            fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
                match self { $(Response::$name(response) => response.put(out, prefix)),+ }
            }

            fn put_sharing(&self, out: &mut BytesMut, prefix: WritePrefixFn, chunks: &mut VecDeque<Bytes>) {
                match self {
                    $(Response::$name(response) => response.put_sharing(out, prefix, chunks)),+
                }
            }

            fn shared_bytes(&self) -> usize {
                match self {
                    $(Response::$name(response) => response.shared_bytes()),+
                }
            }
        }
    };
}

methods! {
    Get:                Native Client Keys   Read  Unary  "/api.KV/Get" []
        => native::get, api::GetRequest, GetResponses;
    Set:                Native Client Keys   Write Unary  "/api.KV/Set" []
        => native::set, api::SetRequest, api::SetResponse;
    Delete:             Native Client Keys   Write Unary  "/api.KV/Delete" []
        => native::delete, api::DeleteRequest, api::DeleteResponse;
    List:               Native Client Keys   Read  Stream "/api.KV/List" []
        => native::list, (), GetResponses;
    GetServers:         Native Client Public Read  Unary  "/api.KV/GetServers" []
        => native::get_servers, (), api::GetServersResponse;

    Range:              Etcd   Client Keys   Read  Unary  "/etcdserverpb.KV/Range" ["kv/range"]
        => range::range, pb::RangeRequest, RangeChunk;
    RangeStream:        Etcd   Client Keys   Read  Stream "/etcdserverpb.KV/RangeStream" []
        => range_stream::range_stream, pb::RangeRequest, pb::RangeStreamResponse;
    Put:                Etcd   Client Keys   Write Unary  "/etcdserverpb.KV/Put" ["kv/put"]
        => kv::put, pb::PutRequest, pb::PutResponse;
    DeleteRange:        Etcd   Client Keys   Write Unary  "/etcdserverpb.KV/DeleteRange" ["kv/deleterange"]
        => kv::delete_range, pb::DeleteRangeRequest, MessageChunk<pb::DeleteRangeResponse>;
    Txn:                Etcd   Client Keys   Write Unary  "/etcdserverpb.KV/Txn" ["kv/txn"]
        => kv::txn, pb::TxnRequest, MessageChunk<pb::TxnResponse>;
    Compact:            Etcd   Client Root   Write Unary  "/etcdserverpb.KV/Compact" ["kv/compaction"]
        => kv::compact, pb::CompactionRequest, pb::CompactionResponse;

    ExtendedTxn:        Etcd   Client Keys   Write Unary  "/mokv.v1.KV/Txn" ["mokv/txn"]
        => kv::txn, v1::TxnRequest, MessageChunk<v1::TxnResponse>;
    LeaseTtls:          Etcd   Client User   Read  Unary  "/mokv.v1.KV/LeaseTtls" ["mokv/leasettls"]
        => lease::ttls, v1::LeaseTtlsRequest, v1::LeaseTtlsResponse;

    ListKeys:           Native Client Keys   Read  Unary  []
        => key_list::read, key_list::KeysRequest, key_list::KeysResponse;
    WaitKeys:           Native Client Keys   Read  Wait   []
        => key_list::read, key_list::KeysRequest, key_list::KeysResponse;
    PutTtl:             Native Client Keys   Write Unary  []
        => key_ttl::put, v1::TxnRequest, v1::TxnResponse;
    ReadTtl:            Native Client Keys   Read  Unary  []
        => key_ttl::read, pb::RangeRequest, key_ttl::ReadTtlResponse;
    RenewKey:           Native Client Keys   Renew Unary  []
        => key_ttl::renew, v1::RenewRequest, i64;

    Watch:              Etcd   Client User   Read  Duplex "/etcdserverpb.Watch/Watch" ["watch"]
        => watch::watch, pb::WatchRequest, ResponseBatch<WatchChunk>;

    LeaseGrant:         Etcd   Client User   Write Unary  "/etcdserverpb.Lease/LeaseGrant" ["lease/grant"]
        => lease::grant, pb::LeaseGrantRequest, pb::LeaseGrantResponse;
    LeaseRevoke:        Etcd   Client User   Write Unary  "/etcdserverpb.Lease/LeaseRevoke"
                                                          ["lease/revoke", "kv/lease/revoke"]
        => lease::revoke, pb::LeaseRevokeRequest, pb::LeaseRevokeResponse;
    LeaseKeepAlive:     Etcd   Client User   Renew Duplex "/etcdserverpb.Lease/LeaseKeepAlive" ["lease/keepalive"]
        => lease::keep_alive, pb::LeaseKeepAliveRequest, ResponseBatch<pb::LeaseKeepAliveResponse>;
    LeaseTimeToLive:    Etcd   Client User   Read  Unary  "/etcdserverpb.Lease/LeaseTimeToLive"
                                                          ["lease/timetolive", "kv/lease/timetolive"]
        => lease::time_to_live, pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse;
    LeaseLeases:        Etcd   Client User   Read  Unary  "/etcdserverpb.Lease/LeaseLeases"
                                                          ["lease/leases", "kv/lease/leases"]
        => lease::leases, pb::LeaseLeasesRequest, pb::LeaseLeasesResponse;

    Lock:               Etcd   Client Keys   Write Wait   "/v3lockpb.Lock/Lock" ["lock/lock"]
        => lock::lock, v3lockpb::LockRequest, v3lockpb::LockResponse;
    Unlock:             Etcd   Client Keys   Write Unary  "/v3lockpb.Lock/Unlock" ["lock/unlock"]
        => lock::unlock, v3lockpb::UnlockRequest, v3lockpb::UnlockResponse;
    Campaign:           Etcd   Client Keys   Write Wait   "/v3electionpb.Election/Campaign" ["election/campaign"]
        => election::campaign, v3electionpb::CampaignRequest, v3electionpb::CampaignResponse;
    Proclaim:           Etcd   Client Keys   Write Unary  "/v3electionpb.Election/Proclaim" ["election/proclaim"]
        => election::proclaim, v3electionpb::ProclaimRequest, v3electionpb::ProclaimResponse;
    Leader:             Etcd   Client Keys   Read  Unary  "/v3electionpb.Election/Leader" ["election/leader"]
        => election::leader, v3electionpb::LeaderRequest, v3electionpb::LeaderResponse;
    Observe:            Etcd   Client Keys   Read  Watch  "/v3electionpb.Election/Observe" ["election/observe"]
        => election::observe, v3electionpb::LeaderRequest, v3electionpb::LeaderResponse;
    Resign:             Etcd   Client Keys   Write Unary  "/v3electionpb.Election/Resign" ["election/resign"]
        => election::resign, v3electionpb::ResignRequest, v3electionpb::ResignResponse;

    MemberList:         Etcd   Client User   Read  Unary  "/etcdserverpb.Cluster/MemberList" ["cluster/member/list"]
        => cluster::member_list, pb::MemberListRequest, pb::MemberListResponse;
    MemberRemove:       Etcd   Admin  Root   Write Unary  "/etcdserverpb.Cluster/MemberRemove" ["cluster/member/remove"]
        => cluster::member_remove, pb::MemberRemoveRequest, pb::MemberRemoveResponse;
    MemberAdd:          Etcd   Admin  Root   Write Unary  "/etcdserverpb.Cluster/MemberAdd" ["cluster/member/add"]
        => cluster::member_add, pb::MemberAddRequest, pb::MemberAddResponse;
    MemberUpdate:       Etcd   Admin  Root   Write Unary  "/etcdserverpb.Cluster/MemberUpdate" ["cluster/member/update"]
        => cluster::member_update, pb::MemberUpdateRequest, pb::MemberUpdateResponse;
    MemberPromote:      Etcd   Admin  Root   Write Unary  "/etcdserverpb.Cluster/MemberPromote" ["cluster/member/promote"]
        => cluster::member_promote, pb::MemberPromoteRequest, pb::MemberPromoteResponse;
    Alarm:              Etcd   Client User   Read  Unary  "/etcdserverpb.Maintenance/Alarm" ["maintenance/alarm"]
        => maintenance::alarm, pb::AlarmRequest, pb::AlarmResponse;
    EtcdStatus:         Etcd   Client User   Read  Unary  "/etcdserverpb.Maintenance/Status" ["maintenance/status"]
        => maintenance::status, pb::StatusRequest, Box<pb::StatusResponse>;
    Defragment:         Etcd   Client Root   Read  Unary  "/etcdserverpb.Maintenance/Defragment" ["maintenance/defragment"]
        => maintenance::defragment, pb::DefragmentRequest, pb::DefragmentResponse;
    Hash:               Etcd   Client Root   Read  Unary  "/etcdserverpb.Maintenance/Hash" ["maintenance/hash"]
        => maintenance::hash, pb::HashRequest, pb::HashResponse;
    HashKv:             Etcd   Client Root   Read  Unary  "/etcdserverpb.Maintenance/HashKV" ["maintenance/hashkv"]
        => maintenance::hash_kv, pb::HashKvRequest, pb::HashKvResponse;
    Snapshot:           Etcd   Client Root   Read  Stream "/etcdserverpb.Maintenance/Snapshot" ["maintenance/snapshot"]
        => backup::snapshot, pb::SnapshotRequest, pb::SnapshotResponse;
    MoveLeader:         Etcd   Admin  Root   Write Unary  "/etcdserverpb.Maintenance/MoveLeader" ["maintenance/transfer-leadership"]
        => maintenance::move_leader, pb::MoveLeaderRequest, pb::MoveLeaderResponse;

    Authenticate:       Etcd   Client Public Read  Unary  "/etcdserverpb.Auth/Authenticate" ["auth/authenticate"]
        => auth::authenticate, pb::AuthenticateRequest, pb::AuthenticateResponse;
    AuthEnable:         Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/AuthEnable" ["auth/enable"]
        => auth::enable, pb::AuthEnableRequest, pb::AuthEnableResponse;
    AuthDisable:        Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/AuthDisable" ["auth/disable"]
        => auth::disable, pb::AuthDisableRequest, pb::AuthDisableResponse;
    AuthStatus:         Etcd   Client Public Read  Unary  "/etcdserverpb.Auth/AuthStatus" ["auth/status"]
        => auth::status, pb::AuthStatusRequest, pb::AuthStatusResponse;
    UserAdd:            Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/UserAdd" ["auth/user/add"]
        => auth::user_add, pb::AuthUserAddRequest, pb::AuthUserAddResponse;
    UserGet:            Etcd   Client User   Read  Unary  "/etcdserverpb.Auth/UserGet" ["auth/user/get"]
        => auth::user_get, pb::AuthUserGetRequest, pb::AuthUserGetResponse;
    UserList:           Etcd   Client Root   Read  Unary  "/etcdserverpb.Auth/UserList" ["auth/user/list"]
        => auth::user_list, pb::AuthUserListRequest, pb::AuthUserListResponse;
    UserDelete:         Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/UserDelete" ["auth/user/delete"]
        => auth::user_delete, pb::AuthUserDeleteRequest, pb::AuthUserDeleteResponse;
    UserChangePassword: Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/UserChangePassword" ["auth/user/changepw"]
        => auth::user_change_password, pb::AuthUserChangePasswordRequest, pb::AuthUserChangePasswordResponse;
    UserGrantRole:      Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/UserGrantRole" ["auth/user/grant"]
        => auth::user_grant_role, pb::AuthUserGrantRoleRequest, pb::AuthUserGrantRoleResponse;
    UserRevokeRole:     Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/UserRevokeRole" ["auth/user/revoke"]
        => auth::user_revoke_role, pb::AuthUserRevokeRoleRequest, pb::AuthUserRevokeRoleResponse;
    RoleAdd:            Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/RoleAdd" ["auth/role/add"]
        => auth::role_add, pb::AuthRoleAddRequest, pb::AuthRoleAddResponse;
    RoleGet:            Etcd   Client User   Read  Unary  "/etcdserverpb.Auth/RoleGet" ["auth/role/get"]
        => auth::role_get, pb::AuthRoleGetRequest, pb::AuthRoleGetResponse;
    RoleList:           Etcd   Client Root   Read  Unary  "/etcdserverpb.Auth/RoleList" ["auth/role/list"]
        => auth::role_list, pb::AuthRoleListRequest, pb::AuthRoleListResponse;
    RoleDelete:         Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/RoleDelete" ["auth/role/delete"]
        => auth::role_delete, pb::AuthRoleDeleteRequest, pb::AuthRoleDeleteResponse;
    RoleGrantPermission: Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/RoleGrantPermission" ["auth/role/grant"]
        => auth::role_grant, pb::AuthRoleGrantPermissionRequest, pb::AuthRoleGrantPermissionResponse;
    RoleRevokePermission: Etcd   Client Root   Write Unary  "/etcdserverpb.Auth/RoleRevokePermission" ["auth/role/revoke"]
        => auth::role_revoke, pb::AuthRoleRevokePermissionRequest, pb::AuthRoleRevokePermissionResponse;

    Status:             Native Client Public Read  Unary  "/mokv.v1.Admin/Status" []
        => admin::status, v1::StatusRequest, Box<v1::StatusResponse>;
    MemberProgress:     Native Client User   Read  Unary  "/mokv.v1.Admin/Progress" []
        => admin::progress, v1::ProgressRequest, v1::ProgressResponse;
    Overview:           Native Client User   Read  Unary  "/mokv.v1.Admin/Overview" ["mokv/overview"]
        => overview::overview, v1::OverviewRequest, v1::OverviewResponse;
    Leases:             Native Client Keys   Read  Unary  "/mokv.v1.Admin/Leases" ["mokv/leases"]
        => overview::leases, v1::LeasesRequest, v1::LeasesResponse;
    Browse:             Native Client Keys   Read  Unary  "/mokv.v1.Admin/Browse" ["mokv/browse"]
        => browse::browse, v1::BrowseRequest, v1::BrowseResponse;
    Quotas:             Native Client User   Read  Unary  "/mokv.v1.Admin/Quotas" ["mokv/quotas"]
        => quota::list, v1::QuotasRequest, v1::QuotasResponse;
    SetQuota:           Native Client Root   Write Unary  "/mokv.v1.Admin/SetQuota" []
        => quota::set, v1::SetQuotaRequest, v1::SetQuotaResponse;
    DeleteQuota:        Native Client Root   Write Unary  "/mokv.v1.Admin/DeleteQuota" []
        => quota::delete, v1::DeleteQuotaRequest, v1::DeleteQuotaResponse;
    Top:                Native Client Root   Read  Unary  "/mokv.v1.Admin/Top" ["mokv/top"]
        => top::top, v1::TopRequest, Box<v1::TopResponse>;
    Leave:              Native Admin  Root   Write Unary  "/mokv.v1.Admin/Leave" []
        => admin::leave, v1::LeaveRequest, v1::LeaveResponse;
    Remove:             Native Admin  Root   Write Unary  "/mokv.v1.Admin/Remove" []
        => admin::remove, v1::RemoveRequest, v1::RemoveResponse;
    TransferLeadership: Native Admin  Root   Write Unary  "/mokv.v1.Admin/TransferLeadership" []
        => admin::transfer_leadership, v1::TransferLeadershipRequest, v1::TransferLeadershipResponse;
    FinishUpgrade:      Native Admin  Root   Write Unary  "/mokv.v1.Admin/FinishUpgrade" []
        => admin::finalize_upgrade, v1::FinishUpgradeRequest, v1::FinishUpgradeResponse;

    Pipeline:           Native Client Public Read  Duplex "/mokv.v1.Pipeline/Run" []
        => native::pipeline_limits, (), v1::PipelineResponse;

    HealthCheck:        Native Client Public Read  Unary  "/grpc.health.v1.Health/Check" []
        => health::check, HealthCheckRequest, HealthCheckResponse;
    HealthWatch:        Native Client Public Read  Watch  "/grpc.health.v1.Health/Watch" []
        => health::watch, HealthCheckRequest, HealthCheckResponse;
    Reflection:         Native Client Public Read  Duplex "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
                                                        | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" []
        => reflection::info, ServerReflectionRequest, ServerReflectionResponse;
}

/// The properties of a method.
#[derive(Clone, Copy, Debug)]
pub struct MethodProperties {
    /// The API that the method belongs to.
    pub api: ApiFamily,
    /// The access level that the caller's certificate must grant.
    pub access: AccessLevel,
    /// The minimum permission that a caller needs while access control is on.
    pub permission: RequiredPermission,
    /// Says whether the method can change anything.
    pub mode: MethodMode,
    /// Says how many requests and responses a call has.
    pub shape: CallShape,
}

/// The access level that a client certificate grants, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessLevel {
    /// May read and write keys.
    Client,
    /// May also change the members and the leader.
    Admin,
}

/// The permission that a method requires, in ascending order. `guard.rs` checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequiredPermission {
    /// Anyone may call the method. Credentials are ignored.
    Public,
    /// Any authenticated user may call the method. Some requests need more: those for the keys of a
    /// watch or a lease, and those that concern other users.
    User,
    /// The caller needs permissions for the keys in the request.
    Keys,
    /// The caller needs the role `root`.
    Root,
}

/// Says whether a method can change anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodMode {
    /// The method changes nothing.
    Read,
    /// The method renews leases. That is idempotent, so the service retries it if the outcome is
    /// unknown.
    Renew,
    /// The method may change keys, members or the leader.
    Write,
}

/// The pattern of requests and responses in a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallShape {
    /// One request and one response.
    Unary,
    /// One request and one response, which may wait indefinitely for other clients, as for a lock.
    Wait,
    /// One request and a finite number of responses.
    Stream,
    /// One request, and responses until the client ends the call.
    Watch,
    /// Messages in both directions until the client ends the call. The transport opens such a call
    /// with an empty request.
    Duplex,
}

impl Method {
    /// Returns whether a call of this method lasts as long as its client wants. Its duration then
    /// says nothing about the server's latency.
    #[must_use]
    pub fn is_endless(self) -> bool {
        matches!(self.properties().shape, CallShape::Wait | CallShape::Watch | CallShape::Duplex)
    }

    /// Returns whether a call keeps a lease or a key alive. Such a call runs at once instead of
    /// waiting for its turn, because waiting behind a thousand long range reads could outlast a
    /// short TTL. That is safe because each of its steps is small.
    pub(super) fn keeps_alive(self) -> bool {
        self.properties().mode == MethodMode::Renew || self == Method::PutTtl
    }

    /// Returns the memory that a request of `len_bytes` takes once it is decoded. If `message` is
    /// `None`, returns the upper bound for that length.
    #[must_use]
    pub fn decoded_bytes(
        self,
        len_bytes: usize,
        message: Option<&[u8]>,
        limits: TxnLimits,
    ) -> usize {
        len_bytes
            + self.repeated_fields().map_or(0, |repeated_fields| {
                repeated_fields.element_bytes(len_bytes, message, limits)
            })
    }

    pub(super) fn repeated_fields(self) -> Option<RepeatedFields> {
        match self {
            Method::Txn | Method::ExtendedTxn => Some(RepeatedFields::Txn),
            Method::LeaseTtls => Some(RepeatedFields::LeaseIds),
            Method::Watch => Some(RepeatedFields::Watch),
            Method::MemberAdd => Some(RepeatedFields::Urls(1)),
            Method::MemberUpdate => Some(RepeatedFields::Urls(2)),
            _ => None,
        }
    }

    /// Returns the error for a call whose deadline passed after the service had received its
    /// request.
    #[must_use]
    pub fn deadline_error(self) -> Error {
        Error::DeadlineExceeded(match self.properties().mode {
            MethodMode::Read if self != Method::Pipeline => WriteOutcome::NotDone,
            _ => WriteOutcome::Unknown,
        })
    }

    /// Returns the error for a call whose response is dropped because of `cause`. An executed write
    /// must not be reported as rejected, and the client of a long-lived stream gets an error that
    /// makes it resume.
    #[must_use]
    pub fn dropped_response_error(self, cause: Error) -> Error {
        match self.properties().mode {
            MethodMode::Write => Error::Unsent,
            _ if self == Method::Pipeline => Error::Unsent,
            _ if self.is_endless() => Error::Stalled,
            _ => cause,
        }
    }
}

impl Request {
    /// Returns the request if it is a transaction, whichever method has carried it.
    pub(super) fn txn(&self) -> Option<&pb::TxnRequest> {
        match self {
            Request::Txn(txn) | Request::ExtendedTxn(txn) | Request::PutTtl(txn) => Some(txn),
            _ => None,
        }
    }

    /// Rejects the extensions of `mokv.v1.KV` in etcd's methods, which share its Rust types. etcd
    /// and older members would ignore them there, so no client may come to rely on them.
    fn reject_misplaced_extensions(self) -> Result<Request, Error> {
        match &self {
            Request::Put(put) if is_extended_put(put) => Err(Error::MisplacedExtension),
            Request::Txn(txn) if has_extensions(txn) => Err(Error::MisplacedExtension),
            _ => Ok(self),
        }
    }
}

/// Adapts the stream of one method to the `Request` and `Response` enums that the dispatcher uses.
struct ErasedStream<Q, R> {
    stream: Box<dyn CallStream<Q, R>>,
    unwrap: fn(Request) -> Q,
    wrap: fn(R) -> Response,
}

/// Converts the reply of one method's handler to the `Request` and `Response` enums of all methods.
fn erase<Q: 'static, R: 'static>(
    reply: HandlerReply<Q, R>,
    unwrap: fn(Request) -> Q,
    wrap: fn(R) -> Response,
) -> HandlerReply<Request, Response> {
    match reply {
        HandlerReply::Done(response) => HandlerReply::Done(wrap(response)),
        HandlerReply::Stream(stream) => {
            HandlerReply::Stream(Box::new(ErasedStream { stream, unwrap, wrap }))
        }
    }
}

impl<Q, R> CallStream<Request, Response> for ErasedStream<Q, R> {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<Response>> {
        Ok(match self.stream.next(cx)? {
            StreamStep::More(response) => StreamStep::More((self.wrap)(response)),
            StreamStep::Last(response) => StreamStep::Last((self.wrap)(response)),
            StreamStep::End => StreamStep::End,
        })
    }

    fn accepts_messages(&self) -> bool {
        self.stream.accepts_messages()
    }

    fn receive(&mut self, messages: Vec<Request>) {
        self.stream.receive(messages.into_iter().map(self.unwrap).collect());
    }

    fn begin_drain(&mut self, cause: &Error, cx: &HandlerContext<'_>) -> bool {
        self.stream.begin_drain(cause, cx)
    }

    fn free_some(&mut self, max_items: usize, cx: &mut HandlerContext<'_>) -> bool {
        self.stream.free_some(max_items, cx)
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        self.stream.close(cx);
    }
}

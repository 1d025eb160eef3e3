"""The users of the release: root for the chart and the operator, and one for the clients."""

import secrets

import grpc
from etcd import auth_pb2, auth_pb2_grpc

from cluster import kubectl

SECRET = "kv-root"
ROOT = "root"
CLIENT = "shop"
# The keys that CLIENT may read and write.
PREFIX = "shop/"
PASSWORDS = {ROOT: secrets.token_hex(8), CLIENT: secrets.token_hex(8)}
CALL_LIMIT_S = 30

Metadata = list[tuple[str, str]]


def create_secret() -> None:
    """Creates the secret that the release uses. Its file ends with a line feed, as a saved one does."""
    kubectl("create", "secret", "generic", SECRET, "--from-file=password=/dev/stdin", stdin=f"{PASSWORDS[ROOT]}\n")


def enable(channel: grpc.Channel) -> None:
    """Creates the users and their roles, and turns access control on."""
    auth = auth_pb2_grpc.AuthStub(channel)
    for name, password in PASSWORDS.items():
        auth.RoleAdd(auth_pb2.AuthRoleAddRequest(name=name), timeout=CALL_LIMIT_S)
        auth.UserAdd(auth_pb2.AuthUserAddRequest(name=name, password=password), timeout=CALL_LIMIT_S)
        auth.UserGrantRole(auth_pb2.AuthUserGrantRoleRequest(user=name, role=name), timeout=CALL_LIMIT_S)
    keys = {"permType": "READWRITE", "key": PREFIX.encode(), "range_end": PREFIX.replace("/", "0").encode()}
    auth.RoleGrantPermission(auth_pb2.AuthRoleGrantPermissionRequest(name=CLIENT, perm=keys), timeout=CALL_LIMIT_S)
    auth.AuthEnable(auth_pb2.AuthEnableRequest(), timeout=CALL_LIMIT_S)


def log_in(channel: grpc.Channel, name: str, limit_s: float = CALL_LIMIT_S) -> Metadata:
    """Returns the metadata for calls as this user. It is empty while access control is off."""
    request = auth_pb2.AuthenticateRequest(name=name, password=PASSWORDS[name])
    try:
        return [("token", auth_pb2_grpc.AuthStub(channel).Authenticate(request, timeout=limit_s).token)]
    except grpc.RpcError as error:
        if error.details() == "etcdserver: authentication is not enabled":
            return []
        raise


def needs_login(error: grpc.RpcError) -> bool:
    """Returns whether a call was refused because it had no valid token."""
    return error.code() == grpc.StatusCode.UNAUTHENTICATED or error.details() == "etcdserver: user name is empty"

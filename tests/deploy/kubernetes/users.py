"""The users of the release: root for the chart and the operator, and one for the clients."""

import json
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
# The values with which the chart creates both users.
VALUES = {
    "auth.apply": "true",
    "auth.existingSecret": SECRET,
    "auth.roles.app[0].access": "readwrite",
    "auth.roles.app[0].prefix": PREFIX,
    f"auth.users.{CLIENT}.passwordKey": CLIENT,
    f"auth.users.{CLIENT}.roles[0]": "app",
}

Metadata = list[tuple[str, str]]


def create_secret(previous: str = "") -> None:
    """Writes the secret that the release uses. Root's file ends with a line feed, as a saved one does."""
    files = {"password": f"{PASSWORDS[ROOT]}\n", CLIENT: PASSWORDS[CLIENT]}
    if previous:
        files["previous-password"] = previous
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET}, "stringData": files}
    kubectl("apply", "--filename=-", stdin=json.dumps(secret))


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

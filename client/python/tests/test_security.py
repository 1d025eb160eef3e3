"""Tests TLS and logins, and the renewal of their files and tokens."""

import base64
import secrets
import shutil

import mokv
import pytest
from support import LIMIT_S, Servers

from sandbox import HOST, Sandbox, flags, until


class SecureServers(Servers):
    """One member that requires client certificates and a user. Its tokens expire after a second without use."""

    def __init__(self):
        box = Sandbox()
        cert, key = box.sign("member", f"IP:{HOST},DNS:peer.mokv")
        gossip_key = box.write("gossip.key", base64.b64encode(secrets.token_bytes(32)).decode())
        tls = {"cert_file": cert, "key_file": key, "trusted_ca_file": box.ca, "gossip_key_file": gossip_key}
        options = {f"tls_{name}": value for name, value in tls.items()}
        super().__init__(["member"], box=box, tls_client_cert_auth="true", bcrypt_cost=4, auth_token_ttl=1, **options)
        self.tls = dict(zip(["cacert", "cert", "key"], [box.ca, *box.sign("client")], strict=True))

    def _is_ready(self, name):
        return "leader" in self.command("servers")

    def command(self, *arguments):
        return super().command(*flags(**self.tls), *arguments)


@pytest.fixture(scope="module")
def server():
    with SecureServers() as servers:
        servers.command("role", "add", "app")
        servers.command("role", "grant-permission", "app", "--prefix", "readwrite", "app/")
        for command in ["user add ann:pass:word", "user grant-role ann app", "user add root:secret", "auth enable"]:
            servers.command(*command.split())
        yield servers


def test_the_variables_of_the_commands_configure_the_client(server, monkeypatch):
    settings = server.tls | {"endpoints": server.addresses[0], "user": "ann:pass:word", "password": ""}
    for name, value in settings.items():
        monkeypatch.setenv(f"MOKV_{name.upper()}", value)
    assert mokv.Client(timeout=LIMIT_S).set("app/k", "")

    monkeypatch.setenv("MOKV_USER", "ann")
    monkeypatch.setenv("MOKV_PASSWORD_FILE", server.box.write("password", "pass:word\n"))
    monkeypatch.setenv("MOKV_TLS_SERVER_NAME", "peer.mokv")
    with pytest.raises(mokv.PermissionDeniedError):
        mokv.Client(timeout=LIMIT_S).get("other")
    with pytest.raises(mokv.AuthenticationError):
        mokv.Client(timeout=LIMIT_S, password="wrong").get("app/k")
    with pytest.raises(mokv.UnavailableError, match="certificate"):
        mokv.Client(timeout=2, tls_server_name="other.example").get("app/k")


def test_the_client_logs_in_again_with_a_changed_password_after_its_token_has_expired(server):
    def change_password(password):
        server.command("--user=root:secret", "user", "add", f"bob:{password}")
        server.command("--user=root:secret", "user", "grant-role", "bob", "app")
        return server.box.write("bob.password", password)

    with server.client(user="bob", password_file=change_password("old"), **server.tls) as kv:
        kv.set("app/k", "1")
        # The token is unused while this key lives.
        with server.client(user="root", password="secret", **server.tls) as root:
            root.set("timer", "", ttl=3)
            until("the token has expired", lambda: root.get("timer") is None)
        # An open watch would log in while the user is missing, and the client remembers a rejection for a second.
        with kv.watch("app/k") as events:
            kv.set("app/k", "2")
            assert next(events).value == "2"

        server.command("--user=root:secret", "user", "delete", "bob")
        change_password("new")
        kv.set("app/k", "3")
        assert kv.get("app/k") == "3"


def test_a_renewed_certificate_is_used_for_the_next_connection(server, tmp_path):
    files = {name: shutil.copy(path, tmp_path) for name, path in server.tls.items()}
    login = {"user": "root", "password": "secret"}
    with Sandbox() as other, server.client(timeout=2, **files, **login) as kv:
        # The member rejects a certificate of another CA, as it does an expired one.
        for name, path in zip(["cert", "key"], other.sign("client"), strict=True):
            shutil.copy(path, files[name])
        with pytest.raises(mokv.UnavailableError):
            kv.get("k")

        cert, key = server.box.sign("renewed")
        shutil.copy(cert, files["cert"])
        with pytest.raises(ValueError, match=r"key: .* does not fit the cert"):
            server.client(**files, **login)
        shutil.copy(key, files["key"])
        events = until("the client connects", lambda: kv.watch("renewed"), retried=(mokv.UnavailableError,))

        # In the middle of the next renewal, the files do not fit, so the client keeps the last valid pair.
        shutil.copy(server.tls["cert"], files["cert"])
        server.stop()
        server.launch()
        until("the client reconnects", lambda: kv.set("renewed", "yes"), retried=(mokv.Error,))
        assert next(events).value == "yes"

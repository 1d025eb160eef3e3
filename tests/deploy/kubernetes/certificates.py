"""The secrets with which the members of the release use TLS, and their rotation."""

import base64
import json
import secrets
from collections.abc import Iterator

import cluster
from cluster import kubectl, run

SECRET = "members"
GOSSIP_SECRET = "kv-mokv-gossip"
SERVICE = f"kv-mokv.{cluster.NAMESPACE}.svc.cluster.local"
MEMBERS = f"kv-mokv-headless.{cluster.NAMESPACE}.svc.cluster.local"
NAMES = f"subjectAltName=DNS:{MEMBERS},DNS:*.{MEMBERS},DNS:{SERVICE},DNS:localhost,IP:127.0.0.1"
KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes".split()
# What a server logs when it uses changed files.
RELOADED = "read the changed certificates and keys"


class Authority:
    """A CA."""

    def __init__(self, name: str) -> None:
        self._files = str(cluster.CONTROL / name)
        files = ["-keyout", f"{self._files}.key", "-out", f"{self._files}.crt"]
        run("openssl", "req", "-x509", *KEY, "-days", "9", "-subj", f"/CN={name}", *files)
        self.pem = _read(f"{self._files}.crt")

    def sign(self) -> dict[str, str]:
        """Returns the files of a new certificate for the members."""
        crt, key = f"{self._files}-member.crt", f"{self._files}-member.key"
        issuer = ["-CA", f"{self._files}.crt", "-CAkey", f"{self._files}.key"]
        extensions = ["-addext", "basicConstraints=critical,CA:FALSE", "-addext", NAMES]
        files = ["-keyout", key, "-out", crt]
        run("openssl", "req", "-x509", *KEY, "-days", "9", *issuer, "-subj", "/CN=member", *extensions, *files)
        return {"tls.crt": _read(crt), "tls.key": _read(key)}


def create(authority: Authority) -> None:
    """Creates the secret that the release uses."""
    _apply(SECRET, authority.sign() | {"ca.crt": authority.pem})


def rotations(old: Authority, new: Authority) -> Iterator[str]:
    """Changes the certificate, the CA and the gossip key, and yields after each step."""
    old_key = base64.b64decode(kubectl("get", "secret", GOSSIP_SECRET, r"--output=jsonpath={.data.gossip\.key}")).decode()
    new_key = base64.b64encode(secrets.token_bytes(32)).decode()
    for name, secret, files in [
        ("new certificate", SECRET, old.sign()),
        ("new CA beside the old one", SECRET, {"ca.crt": old.pem + new.pem}),
        ("certificate of the new CA", SECRET, new.sign()),
        ("new CA alone", SECRET, {"ca.crt": new.pem}),
        ("new gossip key beside the old one", GOSSIP_SECRET, {"gossip.key": f"{old_key}\n{new_key}\n"}),
        ("new gossip key first", GOSSIP_SECRET, {"gossip.key": f"{new_key}\n{old_key}\n"}),
        ("new gossip key alone", GOSSIP_SECRET, {"gossip.key": f"{new_key}\n"}),
    ]:
        _apply(secret, files)
        yield name


def _apply(secret: str, files: dict[str, str]) -> None:
    """Changes these files of a secret, which is created if it is missing."""
    existing = kubectl("get", "secret", secret, "--ignore-not-found", "--output=name")
    if not existing:
        kubectl("create", "secret", "generic", secret)
    kubectl("patch", "secret", secret, f"--patch={json.dumps({'stringData': files})}")


def _read(path: str) -> str:
    with open(path) as file:
        return file.read()

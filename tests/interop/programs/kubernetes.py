"""Starts an API server, a controller manager and a scheduler on a store, and calls the API."""

import json
import re
import ssl
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from typing import Any

from sandbox import HOST, Failed, Sandbox, flags
from store import Store

ELECTED = ["kube-controller-manager", "kube-scheduler"]
NODES = "/api/v1/nodes"
PODS = "/api/v1/namespaces/default/pods"
CALL_LIMIT_S = 30
# With the defaults of 20 and 50, the clients' rate limits would set the pace.
QPS = 400
# Fewer garbage collections in Kubernetes leave more CPU to the test. The stores do not get this.
GOGC = "400"
METADATA_ONLY = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
STORE_ERROR = re.compile("watch chan error|etcdserver:|rpc error:")
FAILOVER_ERROR = re.compile(
    "code = (Unavailable|Canceled|DeadlineExceeded)|etcdserver: (no leader|leader changed|request timed out)"
)


class ApiError(OSError):
    """The API server answered with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status} {message}")
        self.status = status


class Kubernetes:
    def __init__(self, box: Sandbox, store: Store, heartbeats: bool) -> None:
        """Waits until all components work. Nodes need to send `heartbeats` only if that is set."""
        self._box, self._heartbeats = box, heartbeats
        self._port = port = box.port()
        certificate, key = box.sign("admin", group="system:masters")
        tls = ssl.create_default_context(cafile=box.ca)
        tls.load_cert_chain(certificate, key)
        self._connection = HTTPSConnection(HOST, port, context=tls, timeout=CALL_LIMIT_S)
        cluster = {"server": f"https://{HOST}:{port}", "certificate-authority": box.ca}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"client-certificate": certificate, "client-key": key}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig = box.write("kubeconfig", json.dumps(config))
        self.start_api_server(store)
        self.start_controllers()

    def start_controllers(self) -> None:
        self._start_scheduler()
        self._start(
            "kube-controller-manager",
            kubeconfig=self.kubeconfig,
            secure_port=0,
            leader_elect="true",
            kube_api_qps=QPS,
            kube_api_burst=QPS,
            flex_volume_plugin_dir=self._box.directory / "plugins",
            **({} if self._heartbeats else {"node_monitor_grace_period": "24h"}),
        )
        self.get("/api/v1/namespaces/default/serviceaccounts/default")

    def _start(self, program: str, **options: object) -> None:
        self._box.start(program, [program, *flags(**options)], GOGC=GOGC)

    def start_api_server(self, store: Store) -> None:
        certificate, key = self._box.sign("kube-apiserver")
        self._start(
            "kube-apiserver",
            etcd_servers=",".join(f"https://{endpoint}" for endpoint in store.endpoints.values()),
            etcd_cafile=self._box.ca,
            etcd_certfile=store.certificate,
            etcd_keyfile=store.key,
            bind_address=HOST,
            advertise_address=HOST,
            # A service's endpoint may not be a loopback address.
            endpoint_reconciler_type="none",
            secure_port=self._port,
            tls_cert_file=certificate,
            tls_private_key_file=key,
            client_ca_file=self._box.ca,
            authorization_mode="RBAC",
            service_account_key_file=certificate,
            service_account_signing_key_file=key,
            service_account_issuer=f"https://{HOST}:{self._port}",
            service_cluster_ip_range="10.96.0.0/24",
        )
        self.get("/readyz")

    def _start_scheduler(self) -> None:
        off = {"disabled": [{"name": "*"}]}
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": self.kubeconfig, "qps": QPS, "burst": QPS},
            "leaderElection": {"leaderElect": True},
            # Scoring nodes costs CPU, and makes no request.
            "profiles": [{"plugins": {"preScore": off, "score": off}}],
        }
        self._start("kube-scheduler", config=self._box.write("scheduler.json", json.dumps(config)), secure_port=0)

    def call(self, method: str, path: str, body: object = None, accept: str = "application/json") -> Any:
        """Makes one request. Raises `OSError` if it fails."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            headers = {"Content-Type": kind, "Accept": accept}
            self._connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = self._connection.getresponse()
            text = response.read().decode()
        except (OSError, HTTPException) as error:
            self._connection.close()
            raise ConnectionError(f"{method} {path}: {error}") from None
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise ApiError(response.status, f"{method} {path}: {text}")
        return json.loads(text) if response.headers.get_content_subtype() == "json" else text

    def get(self, path: str, accept: str = "application/json") -> Any:
        """Reads an object or a list, with retries."""
        return self._box.until(f"{path} can be read", lambda: self.call("GET", path, accept=accept))

    def create(self, collection: str, name: str, fields: dict[str, object]) -> Any:
        """Creates an object, with retries."""

        def attempt() -> Any:
            try:
                return self.call("POST", collection, {"metadata": {"name": name}, **fields})
            except ApiError as error:
                if error.status != HTTPStatus.CONFLICT:
                    raise
                # An earlier attempt with an unknown outcome was applied.
                return self.call("GET", f"{collection}/{name}")

        return self._box.until(f"{name} is created", attempt)

    def leases(self) -> dict[str, tuple[str, str, str]]:
        """Returns the uid, holder and acquisition time of each elected component's lease."""
        leases = {}
        for name in ELECTED:
            lease = self.get(f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}")
            leases[name] = lease["metadata"]["uid"], lease["spec"]["holderIdentity"], lease["spec"]["acquireTime"]
        return leases

    def check_store_errors(self) -> None:
        """Fails if the API server has logged an error of the store that neither a kill nor an election explains."""
        lines = self._box.log("kube-apiserver").read_text().splitlines()
        if errors := [line for line in lines if STORE_ERROR.search(line) and not FAILOVER_ERROR.search(line)]:
            raise Failed(f"the API server logged {len(errors)} errors of the store, first: {errors[0]}")

"""Sends large puts over HTTP/2 to a member with little memory: from Java's HTTP client, and through Traefik."""

import json
import os
import queue
import subprocess
from collections import Counter
from pathlib import Path

import grpc
from etcd import rpc_pb2, rpc_pb2_grpc

from cluster import CALL_LIMIT_S, Cluster
from sandbox import HOST, Failed, Sandbox, sandbox, until
from store import CHANNEL_OPTIONS

MEMORY = "384MiB"
# Far more than the budget for requests, and less than half of the free memory.
PUTS = 240
VALUE_BYTES = 500_000
PUT_LIMIT_S = 30
TTL_S = 10


def start_member(box: Sandbox) -> tuple[str, str]:
    """Starts a member, and returns its addresses for plaintext and for TLS."""
    certificate, key = box.sign("member", f"IP:{HOST}")
    plaintext, secure = box.address(), box.address()
    cluster = Cluster(
        box,
        ["member"],
        [os.environ["MOKV"], "etcd"],
        {"MOKV_MAX_MEMORY_BYTES": MEMORY},
        listen_client_urls=f"http://{plaintext},https://{secure}",
        advertise_client_urls=f"http://{plaintext}",
        cert_file=certificate,
        key_file=key,
    )
    cluster.urls["member"] = f"http://{plaintext}"
    cluster.launch()
    return plaintext, secure


def start_traefik(box: Sandbox, member: str) -> str:
    routes = {
        "routers": {"all": {"rule": "PathPrefix(`/`)", "service": "mokv"}},
        "services": {"mokv": {"loadBalancer": {"servers": [{"url": f"h2c://{member}"}]}}},
    }
    address = box.address()
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"mokv": {"address": address}},
        "providers": {"file": {"filename": str(box.write("routes.yaml", json.dumps({"http": routes})))}},
    }
    box.start("traefik", ["traefik", f"--configFile={box.write('traefik.yaml', json.dumps(config))}"])
    return address


def put_from_java(box: Sandbox, member: str) -> None:
    command = ["java", "-XX:TieredStopAtLevel=1", Path(__file__).with_name("Puts.java"), f"https://{member}", box.ca]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise Failed(f"Java's HTTP client failed: {ran.stderr}")
    print("Java's HTTP client gets each answer")


def put_through_traefik(box: Sandbox, member: str) -> None:
    """Sends a burst on one connection, which also renews a lease."""
    with grpc.insecure_channel(start_traefik(box, member), CHANNEL_OPTIONS) as channel:
        kv, leases = rpc_pb2_grpc.KVStub(channel), rpc_pb2_grpc.LeaseStub(channel)
        grant = rpc_pb2.LeaseGrantRequest(TTL=TTL_S)
        lease = until("Traefik serves", lambda: leases.LeaseGrant(grant, CALL_LIMIT_S), retried=(grpc.RpcError,))
        renewals = queue.Queue()
        answers = leases.LeaseKeepAlive(iter(renewals.get, None))

        request = rpc_pb2.PutRequest(key=b"large", value=bytes(VALUE_BYTES))
        puts = [kv.Put.future(request, PUT_LIMIT_S) for _ in range(PUTS)]

        def renew() -> bool:
            renewals.put(rpc_pb2.LeaseKeepAliveRequest(ID=lease.ID))
            if next(answers).TTL <= 0:
                raise Failed("the lease has expired during the burst")
            return all(put.done() for put in puts)

        box.until("the burst has ended", renew)
        renewals.put(None)

    codes = Counter(put.code().name for put in puts)
    if codes["OK"] < PUTS:
        raise Failed(f"the puts through Traefik ended with {dict(codes)}")
    print(f"{PUTS} puts pass Traefik at once, and a lease beside them lives")


if __name__ == "__main__":
    with sandbox("large-puts") as running:
        plaintext_address, secure_address = start_member(running)
        put_through_traefik(running, plaintext_address)
        put_from_java(running, secure_address)

"""Sends large puts over HTTP/2 to a member with little memory: from Java, and through Traefik and HAProxy.

It also checks the deadlines of grpc-java, and a frozen client behind HAProxy. It needs Java 25 and Maven 3.10.
"""

import json
import os
import queue
import signal
import subprocess
import sys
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
# The bulk load has this many answers when its client freezes.
ANSWERED_PUTS = 5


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


def start_haproxy(box: Sandbox, member: str, mode: str) -> str:
    address, protocol = box.address(), "proto h2" if mode == "http" else ""
    lines = ["listen mokv", f"mode {mode}", "timeout connect 5s", "timeout client 1h", "timeout server 1h"]
    lines += [f"bind {address} {protocol}", f"server member {member} {protocol}", ""]
    config = box.write(f"haproxy-{mode}.cfg", "\n".join(lines))
    box.start(f"haproxy-{mode}", ["haproxy", "-db", "-f", str(config)], LD_LIBRARY_PATH=os.environ["PROXY_LIBRARIES"])
    return address


def run_java(program: str, *arguments: str) -> None:
    command = ["java", "-XX:TieredStopAtLevel=1", Path(__file__).with_name(program), *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise Failed(f"{program} failed: {ran.stderr}")


def put_from_java(box: Sandbox, plaintext: str, secure: str) -> None:
    run_java("Puts.java", f"https://{secure}", box.ca)
    print("Java's HTTP client gets each answer")
    run_java("Deadlines.java", plaintext)
    print("a watch of grpc-java outlives the puts that miss their deadlines")


def begin_burst(kv: rpc_pb2_grpc.KVStub, limit_s: float | None) -> list[grpc.Future]:
    request = rpc_pb2.PutRequest(key=b"large", value=bytes(VALUE_BYTES))
    return [kv.Put.future(request, limit_s) for _ in range(PUTS)]


def freeze_in_burst(proxy: str) -> None:
    """Runs in a process of its own. It stops without closing its connection, as in a debugger."""
    kv = rpc_pb2_grpc.KVStub(grpc.insecure_channel(proxy, CHANNEL_OPTIONS))
    open_puts = 0
    # On a busy machine, most of a burst can be answered before this process runs again.
    while open_puts < PUTS / 2:
        puts = begin_burst(kv, None)
        puts[ANSWERED_PUTS].result()
        open_puts = sum(not put.done() for put in puts)
    print(f"freezes with {open_puts} open puts", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)


def put_beside_frozen_client(box: Sandbox, proxy: str) -> None:
    with grpc.insecure_channel(proxy, CHANNEL_OPTIONS) as channel:
        kv = rpc_pb2_grpc.KVStub(channel)
        until("HAProxy serves", lambda: kv.Put(rpc_pb2.PutRequest(key=b"k"), CALL_LIMIT_S), retried=(grpc.RpcError,))
        box.start("frozen", [sys.executable, "-B", __file__, proxy], PYTHONPATH=os.environ["PYTHONPATH"])
        box.until("the client freezes amid a burst", lambda: "freezes with" in box.tail("frozen"))

        for value_bytes in [4_000, VALUE_BYTES] * 10:
            put = kv.Put.future(rpc_pb2.PutRequest(key=b"other", value=bytes(value_bytes)), CALL_LIMIT_S)
            if put.exception():
                raise Failed(f"a put of {value_bytes} bytes beside a frozen client ended with {put.code().name}")
        box.kill("frozen")
    print("a frozen client behind HAProxy in mode tcp blocks no other's puts")


def put_burst(box: Sandbox, name: str, proxy: str) -> None:
    """Sends a burst on one connection, which also renews a lease."""
    with grpc.insecure_channel(proxy, CHANNEL_OPTIONS) as channel:
        kv, leases = rpc_pb2_grpc.KVStub(channel), rpc_pb2_grpc.LeaseStub(channel)
        grant = rpc_pb2.LeaseGrantRequest(TTL=TTL_S)
        lease = until(f"{name} serves", lambda: leases.LeaseGrant(grant, CALL_LIMIT_S), retried=(grpc.RpcError,))
        renewals = queue.Queue()
        answers = leases.LeaseKeepAlive(iter(renewals.get, None))

        puts = begin_burst(kv, PUT_LIMIT_S)

        def renew() -> bool:
            renewals.put(rpc_pb2.LeaseKeepAliveRequest(ID=lease.ID))
            if next(answers).TTL <= 0:
                raise Failed("the lease has expired during the burst")
            return all(put.done() for put in puts)

        box.until("the burst has ended", renew)
        renewals.put(None)

    codes = Counter(put.code().name for put in puts)
    if codes["OK"] < PUTS:
        raise Failed(f"the puts through {name} ended with {dict(codes)}")
    print(f"{PUTS} puts pass {name} at once, and a lease beside them lives")


def main() -> None:
    # Each burst gets a new member, because the history of another one would take the free memory.
    with sandbox("large-puts") as box:
        plaintext, secure = start_member(box)
        put_burst(box, "Traefik", start_traefik(box, plaintext))
        put_from_java(box, plaintext, secure)
    with sandbox("large-puts") as box:
        plaintext, _ = start_member(box)
        put_burst(box, "HAProxy in mode http", start_haproxy(box, plaintext, "http"))
        put_beside_frozen_client(box, start_haproxy(box, plaintext, "tcp"))


if __name__ == "__main__":
    if sys.argv[1:]:
        freeze_in_burst(sys.argv[1])
    else:
        main()

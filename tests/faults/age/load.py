"""The work of the clients. Each month ends with the same number and size of keys, so any growth is due to age."""

import itertools
import socket
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address

from cluster import CALL_LIMIT_S
from machines import MAX_TXN_OPS, RPC_PORT, Full, Machine
from sandbox import Failed

MIB = 1 << 20
VALUE = b"v" * 4096
STANDING_MIB = 4
PEAK_MIB = 64
JOB = b"waiting"
JOBS = 96 * MAX_TXN_OPS
JOBS_PER_SURVIVOR = 128
SURVIVORS = JOBS // JOBS_PER_SURVIVOR
CONNECTIONS = 3000
FIRST_CLIENT = IPv4Address("127.2.0.0")


def keys(directory: str, numbers: range) -> list[bytes]:
    return [f"{directory}/{number:010}".encode() for number in numbers]


def below(directory: str) -> dict[str, bytes]:
    return {"key": f"{directory}/".encode(), "range_end": f"{directory}0".encode()}


def put(via: Machine, batch: Sequence[bytes], value: bytes) -> None:
    via.call("KV", "Txn", success=[{"request_put": {"key": key, "value": value}} for key in batch])


def put_mib(via: Machine, directory: str, mib: int) -> None:
    for part in range(mib):
        put(via, keys(f"{directory}/{part}", range(MIB // len(VALUE))), VALUE)


def compact(via: Machine) -> None:
    via.call("KV", "Compact", revision=via.revision(), physical=True)


def populate(via: Machine, months: int) -> None:
    """Writes the keys that stay, and a placeholder for each job that will survive."""
    put_mib(via, "standing", STANDING_MIB)
    for month in range(1, months + 1):
        put(via, keys(f"hold/{month:03}", range(SURVIVORS)), JOB)


def work_off_queue(via: Machine, month: int) -> None:
    """Puts and deletes jobs. The survivors are scattered over the index, unlike the placeholders that they replace."""
    for first in range(0, JOBS, MAX_TXN_OPS):
        jobs = keys(f"jobs/{month:03}", range(first, first + MAX_TXN_OPS))
        put(via, jobs, JOB)

        survivors = range(0, len(jobs), JOBS_PER_SURVIVOR)
        done = [{"key": jobs[at + 1], "range_end": jobs[at + JOBS_PER_SURVIVOR - 1] + b"\0"} for at in survivors]
        via.call("KV", "Txn", success=[{"request_delete_range": span} for span in done])
    via.call("KV", "DeleteRange", **below(f"hold/{month:03}"))


def check_survivors(via: Machine, months: int) -> None:
    numbers = range(0, JOBS, JOBS_PER_SURVIVOR)
    expected = [(key, JOB) for month in range(1, months + 1) for key in keys(f"jobs/{month:03}", numbers)]
    found = [(kv.key, kv.value) for kv in via.call("KV", "Range", **below("jobs")).kvs]
    if found != expected:
        raise Failed(f"the {len(found)} jobs of {via.name} differ from the {len(expected)} survivors")


def pass_peak(via: Machine) -> None:
    put_mib(via, "peak", PEAK_MIB)
    via.call("KV", "DeleteRange", **below("peak"))
    compact(via)


def fill(via: Machine) -> int:
    """Puts values until the cluster is full, and returns their MiB."""
    for mib in itertools.count():
        try:
            put_mib(via, f"fill/{mib}", 1)
        except Full:
            break
    return mib


def connect_clients(servers: Sequence[Machine], month: int) -> None:
    """Reads a key over many connections, each from an address that no server has seen."""
    network = servers[0].network
    context = ssl.create_default_context(cafile=network.box.ca)
    context.load_cert_chain(network.certificate, network.key)
    path = "/kv/" + keys("standing/0", range(1))[0].decode()

    def read(server: Machine, client: IPv4Address) -> bool:
        with socket.create_connection((server.address, RPC_PORT), CALL_LIMIT_S, (str(client), 0)) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with context.wrap_socket(plain, server_hostname=server.host) as link, link.makefile("rb") as response:
                link.sendall(f"GET {path} HTTP/1.1\r\nHost: {server.host}\r\nConnection: close\r\n\r\n".encode())
                return response.read().endswith(VALUE)

    def visit(index: int, server: Machine) -> None:
        for number in range(index, CONNECTIONS, len(servers)):
            client = FIRST_CLIENT + month * CONNECTIONS + number
            network.box.until(f"{server.name} answers {client}", partial(read, server, client))

    with ThreadPoolExecutor(len(servers)) as pool:
        list(pool.map(visit, itertools.count(), servers))

"""The processes, ports, certificates and files of one test. Everything listens on loopback.

The Python suites share this module and cluster.py. Their environments differ, so both use only the standard library.
"""

import errno
import functools
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

HOST = "127.0.0.1"
# Above those that Linux gives to outgoing connections, and those of tests/support/ports.rs and tests/interop/etcd/cluster.
PORTS = range(61_000, 65_536)
FIRST_PAUSE_S = 0.01
MAX_PAUSE_S = 0.1
# The conditions of a sandbox load its servers, whose CPU time some suites measure.
SANDBOX_MAX_PAUSE_S = 0.25
WAIT_LIMIT_S = 120
LOG_TAIL_LINES = 20

# A function is called only after a timeout, so it can quote logs.
Description = str | Callable[[], str]


class Failed(Exception):
    """A check failed."""


class Late(Failed):
    """A condition did not become true in time."""


def flags(**values: object) -> list[str]:
    """Returns `--a-b=c` for each `a_b=c`, unless `c` is `None`."""
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items() if value is not None]


def until[T](
    what: Description,
    condition: Callable[[], T | None],
    limit_s: float = WAIT_LIMIT_S,
    retried: tuple[type[Exception], ...] = (),
    max_pause_s: float = MAX_PAUSE_S,
) -> T:
    """Waits until `condition` returns a true value, and returns it. The pauses double up to `max_pause_s`."""
    deadline = time.monotonic() + limit_s
    pause_s = FIRST_PAUSE_S
    last_error = ""
    while True:
        try:
            if value := condition():
                return value
        except retried as error:
            last_error = f"; last error: {error}"

        if time.monotonic() >= deadline:
            raise Late(f"timed out after {limit_s:g} s waiting until {what() if callable(what) else what}{last_error}")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, max_pause_s)


@contextmanager
def _reserved(port: int) -> Iterator[socket.socket]:
    """Keeps other sandboxes from a port, also while its server is down. Fails with EADDRINUSE unless it is free."""
    # Like a port, an abstract name belongs to the network namespace, and the kernel frees it with its process.
    with socket.socket(socket.AF_UNIX) as lock:
        lock.bind(f"\0mokv-test-port-{port}")
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(type=kind) as probe:
                probe.bind((HOST, port))
        yield lock


class Sandbox:
    """Runs programs in a directory, and kills them at the end of `with`. One that exits by itself fails the test."""

    def __init__(self, directory: Path | None = None) -> None:
        """Uses a temporary directory by default."""
        self._cleanup = ExitStack()
        self.directory = directory or Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mokv-")))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.certificate_days = 30

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        with self._cleanup:
            for name in self.processes:
                self._cleanup.callback(self.kill, name)
            if failure is None:
                self.check_running()

    def port(self, count: int = 1, inheritable: bool = False) -> int:
        """Reserves `count` adjacent ports until the sandbox ends, and returns the first.

        With `inheritable`, a program that replaces this process keeps the reservation.
        """
        candidates = range(PORTS.start, PORTS.stop - count + 1)
        # In a random order, a client of an earlier test rarely meets a server of this one.
        for first in random.sample(candidates, len(candidates)):
            try:
                with ExitStack() as locks:
                    for port in range(first, first + count):
                        locks.enter_context(_reserved(port)).set_inheritable(inheritable)
                    self._cleanup.push(locks.pop_all())
                return first
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        raise Failed(f"too few ports are free from {PORTS[0]} to {PORTS[-1]}")

    def address(self) -> str:
        """Reserves a port, and returns HOST:PORT."""
        return f"{HOST}:{self.port()}"

    def write(self, name: str, text: str) -> str:
        """Writes a file, and returns its path."""
        (self.directory / name).write_text(text)
        return str(self.directory / name)

    @functools.cached_property
    def ca(self) -> str:
        return self._create_certificate("ca", "/CN=ca", "-addext", "keyUsage=critical,keyCertSign")[0]

    def sign(self, name: str, names: str = f"IP:{HOST}", group: str = "test") -> tuple[str, str]:
        """Returns the paths of a certificate and its key. Each name gets only one."""
        issuer = ["-CA", self.ca, "-CAkey", f"{self.directory}/ca.key"]
        extensions = ["-addext", "basicConstraints=critical,CA:FALSE", "-addext", f"subjectAltName={names}"]
        return self._create_certificate(name, f"/O={group}/CN={name}", *issuer, *extensions)

    def _create_certificate(self, name: str, subject: str, *options: str) -> tuple[str, str]:
        certificate, key = f"{self.directory}/{name}.crt", f"{self.directory}/{name}.key"
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        command += ["-subj", subject, "-days", str(self.certificate_days), "-keyout", key, "-out", certificate, *options]
        if not Path(certificate).exists():
            subprocess.run(command, check=True, capture_output=True)
        return certificate, key

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def tail(self, name: str) -> str:
        return "\n".join(self.log(name).read_text(errors="replace").strip().splitlines()[-LOG_TAIL_LINES:])

    def start(self, name: str, command: Sequence[str], **variables: str) -> None:
        """Starts a program without the user's settings, credentials and proxies."""
        variables |= {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        with self.log(name).open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.directory, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def terminate(self, name: str) -> None:
        """Sends SIGTERM, and waits for the exit. `mokv dev` needs that to stop its members."""
        self.processes[name].terminate()
        self.processes[name].wait(WAIT_LIMIT_S)
        del self.processes[name]

    @contextmanager
    def paused(self, names: Sequence[str]) -> Iterator[None]:
        """Stops programs during a block. Their connections stay open."""
        with ExitStack() as stack:
            for name in names:
                self.processes[name].send_signal(signal.SIGSTOP)
                stack.callback(self.processes[name].send_signal, signal.SIGCONT)
            yield

    def check_running(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                raise Failed(f"{name} exited with status {process.returncode}:\n{self.tail(name)}")

    def until[T](self, what: Description, condition: Callable[[], T | None], limit_s: float = WAIT_LIMIT_S) -> T:
        """Waits as the function `until` does. Retries after an `OSError`, and fails at once if a program exits."""

        def checked() -> T | None:
            self.check_running()
            return condition()

        return until(what, checked, limit_s, (OSError,), SANDBOX_MAX_PAUSE_S)


@contextmanager
def sandbox(name: str) -> Iterator[Sandbox]:
    """Gives a script a sandbox below $WORK. If a check fails, the script exits and the directory stays."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    directory = Path(tempfile.mkdtemp(prefix=f"{name}.", dir=os.environ["WORK"]))
    try:
        with Sandbox(directory) as box:
            yield box
    except Failed as problem:
        sys.exit(f"FAILED: {problem}\nthe logs are in {directory}")
    shutil.rmtree(directory)

"""The processes, ports, certificates and files of one test. Everything listens on loopback."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from cluster import free_ports

HOST = "127.0.0.1"
MAX_PORTS = 32
POLL_INTERVAL_S = 0.25
WAIT_LIMIT_S = 120
LOG_TAIL_LINES = 8

T = TypeVar("T")


class Failed(Exception):
    """A check failed."""


def flags(**values: object) -> list[str]:
    """Returns `--a-b=c` for each `a_b=c`."""
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]


class Sandbox:
    """Runs programs in a directory. A program that exits by itself fails the test."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.ports: Iterator[int] = iter(free_ports(MAX_PORTS))
        self.ca, self._ca_key = self._create_certificate("ca", "/CN=ca", "-addext", "keyUsage=critical,keyCertSign")

    def write(self, name: str, text: str) -> str:
        """Writes a file, and returns its path."""
        (self.directory / name).write_text(text)
        return str(self.directory / name)

    def sign(self, name: str, names: str = f"IP:{HOST}", group: str = "test") -> tuple[str, str]:
        """Returns the paths of a certificate and its key. Each name gets only one."""
        issuer = ["-CA", self.ca, "-CAkey", self._ca_key]
        extensions = ["-addext", "basicConstraints=critical,CA:FALSE", "-addext", f"subjectAltName={names}"]
        return self._create_certificate(name, f"/O={group}/CN={name}", *issuer, *extensions)

    def _create_certificate(self, name: str, subject: str, *options: str) -> tuple[str, str]:
        certificate, key = f"{self.directory}/{name}.crt", f"{self.directory}/{name}.key"
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        command += ["-subj", subject, "-keyout", key, "-out", certificate, *options]
        if not Path(certificate).exists():
            subprocess.run(command, check=True, capture_output=True)
        return certificate, key

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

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

    def check_running(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                tail = self.log(name).read_text().splitlines()[-LOG_TAIL_LINES:]
                raise Failed("\n".join([f"{name} exited with status {process.returncode}:", *tail]))

    def until(self, what: str, condition: Callable[[], T | None], limit_s: float = WAIT_LIMIT_S) -> T:
        """Waits until `condition` returns a true value, and returns it. Retries after an `OSError`."""
        deadline = time.monotonic() + limit_s
        last_error = ""
        while time.monotonic() < deadline:
            self.check_running()
            try:
                if value := condition():
                    return value
            except OSError as error:
                last_error = f"; last error: {error}"
            time.sleep(POLL_INTERVAL_S)
        raise Failed(f"timed out after {limit_s} s waiting until {what}{last_error}")


@contextmanager
def sandbox(name: str) -> Iterator[Sandbox]:
    """Kills all programs at the end. Keeps the directory only if the test fails."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    box = Sandbox(Path(tempfile.mkdtemp(prefix=f"{name}.", dir=os.environ["WORK"])))
    try:
        yield box
        box.check_running()
    except Failed as problem:
        sys.exit(f"FAILED: {problem}\nthe logs are in {box.directory}")
    finally:
        for process in reversed(list(box.processes)):
            box.kill(process)
    shutil.rmtree(box.directory)

"""The harness itself: ports stay reserved, failed waits say why, and no program outlives its test."""

import os
import socket
import subprocess
import sys
import unittest
from unittest import mock

from sandbox import HOST, Failed, Late, Sandbox, until


class Harness(unittest.TestCase):
    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())

    def test_another_process_does_not_get_a_port_that_is_not_yet_in_use(self) -> None:
        first = self.box.port(3)
        program = f"import sandbox\nsandbox.PORTS = range({first}, {first + 3})\nwith sandbox.Sandbox() as box: box.port()"
        other = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
        self.assertIn("too few ports are free", other.stderr)

    def test_a_command_keeps_the_ports_that_it_was_started_with(self) -> None:
        command = [sys.executable, "with_ports.py", "3", "sh", "-c", "echo $FIRST_PORT; read end"]
        with subprocess.Popen(command, cwd=os.path.dirname(__file__), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
            first = int(other.stdout.readline())
            with mock.patch("sandbox.PORTS", range(first, first + 3)), self.assertRaisesRegex(Failed, "too few ports"):
                self.box.port()

    def test_a_port_with_a_socket_is_skipped(self) -> None:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with self.subTest(kind), socket.socket(type=kind) as other:
                other.bind((HOST, 0))
                _, port = other.getsockname()
                with mock.patch("sandbox.PORTS", range(port, port + 1)), self.assertRaisesRegex(Failed, "too few ports"):
                    self.box.port()

    def test_a_wait_ends_with_the_log_of_a_program_that_exits(self) -> None:
        self.box.start("server", ["sh", "-c", "echo reason; exit 3"])
        with self.assertRaisesRegex(Failed, "server exited with status 3:\nreason"):
            self.box.until("it serves", lambda: False)
        self.box.kill("server")

    def test_only_the_wait_of_a_sandbox_retries_errors(self) -> None:
        read = self.box.log("missing").read_text
        with self.assertRaisesRegex(Late, "until it is read; last error: .*missing.log"):
            self.box.until("it is read", read, 0)
        with self.assertRaises(FileNotFoundError):
            until("it is read", read)

    def test_a_failed_test_leaves_no_program_or_file(self) -> None:
        with self.assertRaises(Failed), Sandbox() as box:
            box.start("server", ["sleep", "60"])
            process = box.processes["server"]
            raise Failed
        self.assertIsNotNone(process.poll())
        self.assertFalse(os.path.exists(box.directory))

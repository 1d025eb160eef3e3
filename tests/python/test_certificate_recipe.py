"""Runs the OpenSSL commands of docs/security.md, and uses their files at an IP address."""

import base64
import os
import pathlib
import subprocess
import tempfile
import unittest

from cluster import START_DEADLINE_S, free_ports

PAGE = pathlib.Path(__file__).parents[2] / "docs/security.md"


class CertificateRecipe(unittest.TestCase):
    def test_a_client_reaches_a_member_at_its_ip_address(self):
        [recipe] = [block for block in PAGE.read_text().split("```") if "openssl req" in block and "-CAkey" in block]
        directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run(["sh", "-ec", recipe.removeprefix("sh")], cwd=directory, check=True)
        (directory / "gossip.key").write_bytes(base64.b64encode(os.urandom(32)))
        rpc, gossip, metrics = free_ports(3)
        serve = (
            f"--bootstrap --data-dir=data --bind-addr=127.0.0.1:{gossip} --rpc-port={rpc} --metrics-port={metrics} "
            "--tls-cert-file=tls.crt --tls-key-file=tls.key --tls-trusted-ca-file=ca.crt "
            "--tls-gossip-key-file=gossip.key --log-level=error"
        )
        server = self.enterContext(subprocess.Popen([os.environ["MOKV"], *serve.split()], cwd=directory))
        self.addCleanup(server.kill)
        write = f"set k v --endpoints=127.0.0.1:{rpc} --cacert=ca.crt --timeout={START_DEADLINE_S}s"
        self.assertEqual(subprocess.check_output([os.environ["MOKV"], *write.split()], cwd=directory), b"OK\n")

"""Runs the OpenSSL commands of docs/security.md, and uses their files at an IP address."""

import base64
import os
import pathlib
import subprocess
import unittest

from cluster import START_LIMIT_S, Cluster
from sandbox import Sandbox

PAGE = pathlib.Path(__file__).parents[3] / "docs/security.md"


class CertificateRecipe(unittest.TestCase):
    def test_a_client_reaches_a_member_at_its_ip_address(self):
        [recipe] = [block for block in PAGE.read_text().split("```") if "openssl req" in block and "-CAkey" in block]
        box = self.enterContext(Sandbox())
        subprocess.run(["sh", "-ec", recipe.removeprefix("sh")], cwd=box.directory, check=True)
        (box.directory / "gossip.key").write_bytes(base64.b64encode(os.urandom(32)))
        files = {"tls_cert_file": "tls.crt", "tls_key_file": "tls.key", "tls_trusted_ca_file": "ca.crt"}
        cluster = Cluster(box, ["member"], tls_gossip_key_file="gossip.key", **files)
        cluster.start("member")
        write = f"set k v --endpoints={cluster.addresses[0]} --cacert=ca.crt --timeout={START_LIMIT_S}s"
        self.assertEqual(subprocess.check_output([os.environ["MOKV"], *write.split()], cwd=box.directory), b"OK\n")

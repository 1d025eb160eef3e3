"""examples/python/copy_keys.py copies keys from a server that, like the Go program, cannot list them."""

import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

import contract_pb2 as pb
import contract_pb2_grpc
import grpc
from google.protobuf.empty_pb2 import Empty

from cluster import CALL_LIMIT_S, Cluster
from manual import EXAMPLES
from sandbox import WAIT_LIMIT_S, Sandbox

VALUES = {"app/mode": b"live\n", " mökv ": bytes(range(256)), "empty": b""}
OVERSIZED = {"large": bytes(2 << 20)}


class OnlyGet(contract_pb2_grpc.KVServicer):
    def Get(self, request, context):
        value = (VALUES | OVERSIZED).get(request.key)
        if value is None:
            context.abort(grpc.StatusCode.NOT_FOUND, "not found")
        return pb.GetResponse(value=value)


class Copy(unittest.TestCase):
    def test_it_copies_each_byte_and_names_the_keys_that_fail(self):
        box = self.enterContext(Sandbox())
        old, new = box.address(), Cluster(box, ["new"]).launch().addresses[0]
        server = grpc.server(ThreadPoolExecutor(1))
        contract_pb2_grpc.add_KVServicer_to_server(OnlyGet(), server)
        server.add_insecure_port(old)
        server.start()
        self.addCleanup(server.stop, None)

        keys = box.write("keys.txt", "\ufeff" + "\r\n".join(["missing", *OVERSIZED, "", *VALUES]))
        command = [sys.executable, EXAMPLES / "python/copy_keys.py", keys, old, new]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_LIMIT_S, check=False)

        self.assertEqual((ran.returncode, ran.stdout), (1, "copied 3 of 5 keys\n"), ran.stderr)
        self.assertRegex(ran.stderr, "'missing': not found\n'large': ")
        with grpc.insecure_channel(new) as channel:
            items = contract_pb2_grpc.KVStub(channel).List(Empty(), timeout=CALL_LIMIT_S)
            self.assertEqual({item.key: item.value for item in items}, VALUES)

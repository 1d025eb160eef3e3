"""Runs the README's first commands, the examples, and the code of proto/README.md beside etcd's libraries."""

import itertools
import os
import re
import shutil
import subprocess
import sys
import unittest
from base64 import b64encode
from functools import partial
from pathlib import Path

from cluster import ETCDCTL_TIMEOUTS, Cluster
from manual import DOCS, EXAMPLES, scripts
from sandbox import Sandbox

# It includes downloads and a first build.
LIMIT_S = 900
PYTHON = os.environ["LIBRARIES_PYTHON"]
# Each program passes a message of etcd's library through a pipeline's call. A clash of names ends it before that.
BESIDE_AETCD = """
import aetcd, grpc, os
from mokv.v1 import admin_pb2_grpc, kv_pb2_grpc, pipeline_pb2, pipeline_pb2_grpc, txn_pb2, txn_pb2_grpc

call = pipeline_pb2.PipelineCall()
call.put.ParseFromString(aetcd.rpc.PutRequest(key=b"k", value=b"v").SerializeToString())
channel = grpc.insecure_channel(os.environ["MOKV_ENDPOINTS"].split(",")[0])
list(pipeline_pb2_grpc.PipelineStub(channel).Run(iter([pipeline_pb2.PipelineRequest(calls=[call])])))
print(kv_pb2_grpc.KVStub(channel).Get(pipeline_pb2.PipelineCall(get={"key": "k"}).get).value)
add = txn_pb2.TxnRequest(success=[{"request_add": {"key": b"n", "amount": -7}}])
print(txn_pb2_grpc.KVStub(channel).Txn(add).responses[0].response_add.sum)
"""
NODE_WATCH = """
import { Etcd3 } from "etcd3";
%s
const watcher = await client.watch().key("k").create();
watcher.on("put", ({ value }) => console.log(`${value}`));
"""
BESIDE_CLIENTV3 = """package main

import (
    "fmt"

    _ "example/mokv/admin"
    "example/mokv/api"
    "example/mokv/pipeline"
    "go.etcd.io/etcd/api/v3/etcdserverpb"
    _ "go.etcd.io/etcd/client/v3"
    "google.golang.org/protobuf/proto"
)

func main() {
    sent := &pipeline.PipelineRequest{Calls: []*pipeline.PipelineCall{
        {Request: &pipeline.PipelineCall_Get{Get: &api.GetRequest{Key: "a"}}},
        {Request: &pipeline.PipelineCall_Put{Put: &etcdserverpb.PutRequest{Key: []byte("b")}}},
        {Request: &pipeline.PipelineCall_ExtendedTxn{ExtendedTxn: &pipeline.TxnRequest{}}},
    }}
    bytes, _ := proto.Marshal(sent)
    var read pipeline.PipelineRequest
    err := proto.Unmarshal(bytes, &read)
    fmt.Println(read.Calls[0].GetGet().Key, string(read.Calls[1].GetPut().Key), err)
}
"""


class FirstPrograms(unittest.TestCase):
    def setUp(self) -> None:
        self.box = self.enterContext(Sandbox())
        self.cluster = Cluster(self.box).launch()
        self.examples = self.box.directory / "examples"
        shutil.copytree(EXAMPLES, self.examples, ignore=shutil.ignore_patterns("node_modules", ".venv"))

    def output(self, directory: Path, *command: str) -> str:
        variables = os.environ | {"MOKV_ENDPOINTS": ",".join(self.cluster.addresses), "PYTHONPATH": ""}
        return subprocess.check_output(command, cwd=directory, env=variables, text=True, timeout=LIMIT_S)

    def test_the_readme_writes_with_etcdctl_and_reads_with_curl(self) -> None:
        page = (DOCS.parent / "README.md").read_text()
        for shown, address in zip(["127.0.0.1:8400", "127.0.0.1:8410"], self.cluster.addresses, strict=False):
            page = page.replace(shown, address)
        steps = re.findall(r"^\$ (\w+) (.*)\n(.*)$", page, re.MULTILINE)
        self.assertEqual([program for program, _, _ in steps], ["etcdctl", "curl"])

        programs = {"etcdctl": [os.environ["ETCDCTL"], *ETCDCTL_TIMEOUTS], "curl": ["curl", "--no-progress-meter"]}
        for program, arguments, shown in steps:
            self.assertEqual(self.output(self.box.directory, *programs[program], *arguments.split()).strip(), shown)

    def test_each_example_prints_what_the_manual_shows(self) -> None:
        shown = (DOCS / "clients.md").read_text().split("```text\n")[1].split("```")[0]
        [command] = scripts("clients.md", "A first program")
        # `make python-install` tests pip's build of the package, which takes minutes.
        requirements = self.examples / "python/requirements.txt"
        self.assertTrue((EXAMPLES / "python" / requirements.read_text().split()[0] / "pyproject.toml").exists())
        requirements.write_text("")
        printed = self.output(self.box.directory, "env", f"PYTHONPATH={DOCS.parent}/client/python", *command)
        self.assertEqual(printed.count(shown), len(list(self.examples.glob("*/main.*"))), printed)

    def generate(self, directory: Path, heading: str, functions: str) -> None:
        shutil.copytree(DOCS.parent / "proto", directory / "proto")
        for *shell, script in scripts("../proto/README.md", heading):
            self.output(directory, *shell, f"{functions}\n{script}")

    def test_generated_go_loads_beside_the_client_of_etcd(self) -> None:
        module = self.examples / "go"
        self.output(module, "go", "build", "google.golang.org/protobuf/cmd/protoc-gen-go")
        protoc = f'protoc() {{ {sys.executable} -m grpc_tools.protoc --plugin=./protoc-gen-go "$@"; }}'
        self.generate(module, "Generate code for Go", protoc)
        self.assertIn("\npackage api\n", (module / "mokv/api/kv.pb.go").read_text())
        (module / "main.go").write_text(BESIDE_CLIENTV3)
        self.assertEqual(self.output(module, "go", "run", "."), "a b <nil>\n")

    def test_generated_python_loads_beside_aetcd(self) -> None:
        self.generate(self.box.directory, "Generate code for Python", f'python3() {{ {PYTHON} "$@"; }}')
        self.assertEqual(self.output(self.box.directory, PYTHON, "-c", BESIDE_AETCD), "b'v'\n-7\n")

    def test_a_watch_of_node_outlasts_the_freeze_of_each_member(self) -> None:
        def is_watched(member: str) -> bool:
            self.cluster.fetch(member, "/v3/kv/put", b'{"key": "aw==", "value": "%s"}' % b64encode(value.encode()))
            return f"{value}\n" in self.box.log("watch").read_text()

        options = (DOCS / "clients.md").read_text().split("```js\n")[1].split("```")[0]
        (self.examples / "node/node_modules").symlink_to(EXAMPLES / "node/node_modules")
        (program := self.examples / "node/watch.js").write_text(NODE_WATCH % options)
        self.box.start("watch", ["node", str(program)], MOKV_ENDPOINTS=",".join(self.cluster.addresses))
        value = "first"
        self.box.until("the program watches", partial(is_watched, self.cluster.members[0]))

        for frozen, other in itertools.pairwise([*self.cluster.members, self.cluster.members[0]]):
            value = f"without {frozen}"
            with self.box.paused([frozen]):
                self.box.until(f"the program watches {value}", partial(is_watched, other), LIMIT_S)
            self.cluster.wait_until_ready()


if __name__ == "__main__":
    unittest.main(verbosity=2)

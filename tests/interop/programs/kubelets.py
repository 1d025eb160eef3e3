"""Two replacements for the kubelets. Both mark bound pods ready and remove terminating ones."""

import json
import os
import re
import time
from http import HTTPStatus

from kubernetes import GOGC, PODS, ApiError, Kubernetes
from sandbox import HOST, Sandbox, flags

STAGES = [
    "node/fast/node-initialize",
    "node/heartbeat-with-lease/node-heartbeat-with-lease",
    "pod/fast/pod-ready",
    "pod/fast/pod-delete",
]
FAILED_IN_STORE = re.compile(b"failed to apply stage.*(rpc error|etcdserver):")
# A longer `sync` would delay the next kill.
MAX_TOUCHES = 4
READY = {"conditions": [{"type": "Ready", "status": "True"}]}


class Kwok:
    """Runs kwok, which also renews each node's lease as often as a kubelet."""

    def __init__(self, box: Sandbox, api: Kubernetes) -> None:
        self._api = api
        self._log = box.log("kwok")
        self._offset = 0
        self._failed: list[str] = []
        config = {
            "apiVersion": "config.kwok.x-k8s.io/v1alpha1",
            "kind": "KwokConfiguration",
            "options": {
                "podPlayStageParallelism": 32,
                "nodePlayStageParallelism": 8,
                "nodeLeaseParallelism": 32,
                "nodeLeaseDurationSeconds": 40,
                "podsOnNodeSyncParallelism": 1,
                "enablePodsOnNodeSyncListPager": True,
            },
        }
        directory = os.environ["KWOK"]
        files = [box.write("kwok.json", json.dumps(config)), *(f"{directory}/stage/{name}.yaml" for name in STAGES)]
        options = flags(kubeconfig=api.kubeconfig, manage_all_nodes="true", node_ip=HOST, cidr="10.128.0.1/12")
        box.start("kwok", [f"{directory}/kwok", *options, *(f"--config={file}" for file in files)], GOGC=GOGC)

    def sync(self) -> None:
        """Touches the pods whose update kwok logged as failed, so that it tries again.

        A write in flight to a killed member ends with status 500. A kubelet retries that, kwok does not.
        No other pod is touched, so a lost watch event still stalls the rollout.
        """
        with self._log.open("rb") as log:
            log.seek(self._offset)
            for line in log:
                if not line.endswith(b"\n"):
                    break
                self._offset += len(line)
                if FAILED_IN_STORE.search(line) and (pod := json.loads(line).get("pod")):
                    self._failed.append(pod.removeprefix("default/"))
        for _ in range(min(len(self._failed), MAX_TOUCHES)):
            touch = {"metadata": {"annotations": {"retry": str(time.time_ns())}}}
            try:
                self._api.call("PATCH", f"{PODS}/{self._failed[-1]}", touch)
            except ApiError as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
            self._failed.pop()


class Poller:
    """Lists all pods at each call. It needs no build, and suits only small runs."""

    def __init__(self, api: Kubernetes) -> None:
        self._api = api

    def sync(self) -> None:
        for pod in self._api.call("GET", PODS)["items"]:
            path = f"{PODS}/{pod['metadata']['name']}"
            if "deletionTimestamp" in pod["metadata"]:
                self._api.call("DELETE", f"{path}?gracePeriodSeconds=0")
            elif "nodeName" in pod["spec"] and pod["status"]["phase"] == "Pending":
                self._api.call("PATCH", f"{path}/status", {"status": {"phase": "Running", **READY}})

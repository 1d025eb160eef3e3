"""Installs the chart on a real Kubernetes cluster and does to it what operators do, while clients write
and read: see README.md. Started by `run`.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import arrivals
import certificates
import charts
import cluster
import first_users
import kv_pb2
import users
from cluster import NAMESPACE, Failed, helm, kubectl
from sandbox import Late, until
from load import Client, Load, Security, members, status, write_as
from outages import Outages, Seen

RESTORE_POD = cluster.HERE.parents[2] / "deploy/mokv/restore-pod.yaml"
SET = "kv-mokv"
PORT = 8400
SETTLE_LIMIT_S = 180
WATCH_PERIOD_S = 0.2
MIN_BACKED_UP_KEYS = 100
# A recovery takes its revision from the clock, by which it grows this much in a second.
REVISION_BUMP = 100_000
SERVICE = f"{SET}.{NAMESPACE}.svc.cluster.local:{PORT}"
# The nodes' default seccomp profile blocks io_uring, and the namespace demands a profile.
VALUES = {"image.repository": "mokv", "image.tag": "one", "seccompInstaller.enabled": "true"}
# The pods with a label, and this test's clients.
CLIENTS = {
    "networkPolicy.clients[0].podSelector.matchLabels.app": "web",
    "networkPolicy.clients[1].ipBlock.cidr": f"{cluster.HOST}/32",
}
FALLBACK = "using epoll"


class Wrong(Exception):
    """The release is not in the state that it must be in."""


class Watch:
    """Asks all members for their status all the time."""

    def __init__(self) -> None:
        self.clusters: set[str] = set()
        self.replicas = 3
        self.most_down: set[str] = set()
        self._rounds = 0
        threading.Thread(target=self._run, daemon=True).start()

    def catch_up(self) -> None:
        """Waits for a whole new round. Fails if the observer's thread has ended."""
        rounds = self._rounds
        until("the observer makes a round", lambda: self._rounds >= rounds + 2, SETTLE_LIMIT_S)

    def _run(self) -> None:
        outages = Outages()
        while True:
            seen = {f"{SET}-{ordinal}": Seen.SILENT for ordinal in range(self.replicas)}
            for name, endpoint in endpoints().items():
                if answer := status(endpoint):
                    seen[name] = Seen.WITH_LEADER if answer.leader else Seen.WITHOUT_LEADER
                    if answer.leader:
                        self.clusters.add(answer.cluster_id)
            self.most_down = max(self.most_down, outages.record(seen), key=len)
            with open(cluster.LOGS / "observer.log", "a") as log:
                print(time.strftime("%T"), *(f"{name}={state.name}" for name, state in seen.items()), file=log)
            self._rounds += 1
            time.sleep(WATCH_PERIOD_S)


class Release:
    def __init__(self, is_secure: bool, chart: str) -> None:
        """Installs a chart. If `is_secure`, it is a dependency, with TLS, users and two executors from the start."""
        self.chart, self._prefix = (charts.parent(), "mokv.") if is_secure else (chart, "")
        self._values = VALUES.copy()
        self.authorities = certificates.Authority("old"), certificates.Authority("new")
        self.has_users = is_secure
        if is_secure:
            certificates.create(self.authorities[0])
            self.dial_with_tls()
            users.create_secret()
            kubectl("create", "quota", "shop", "--hard=requests.cpu=4,requests.memory=8Gi")
            self._values |= users.VALUES | CLIENTS
            self.upgrade(enabled="true", tls_enabled="true", tls_existingSecret=certificates.SECRET, shards="2")
        else:
            self.upgrade()
        self.settle()
        if is_secure:
            check_rights()
        self.load = Load(SERVICE)
        self.watch = Watch()

    def dial_with_tls(self) -> None:
        Security.trusted, Security.name = "".join(it.pem for it in self.authorities), certificates.SERVICE

    def upgrade(self, **values: str) -> None:
        """Installs or upgrades the release with these values and those from before."""
        self._values |= {name.replace("_", "."): value for name, value in values.items()}
        settings = [f"--set={self._prefix}{name}={value}" for name, value in self._values.items()]
        helm("upgrade", "--install", "kv", self.chart, "--hide-notes", *settings)

    def break_image(self) -> None:
        """Upgrades to an image that does not exist. The Job for the users could not start either."""
        helm("upgrade", "kv", self.chart, "--reuse-values", f"--set={self._prefix}image.tag=missing", "--no-hooks")

    def settle(self) -> None:
        """Waits until the pods are those that are wanted, and the members are the pods, all voters."""
        until("the release has settled", self._is_settled, SETTLE_LIMIT_S)

    def _is_settled(self) -> bool:
        found = cluster.get(f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{SET}")
        state, replicas = found["status"], found["spec"]["replicas"]
        if not (
            state.get("observedGeneration") == found["metadata"]["generation"]
            and state.get("updateRevision") == state.get("currentRevision")
            # After a return to the earlier revision, both are equal while pods are still replaced.
            and state.get("updatedReplicas") == replicas
            and state.get("replicas") == state.get("readyReplicas") == replicas
        ):
            return False
        pods = endpoints()
        wanted = [(name, True) for name in sorted(pods)]
        return len(pods) == replicas and all(members(endpoint) == wanted for endpoint in pods.values())

    @contextmanager
    def step(self, name: str, most_down: int | None = 1) -> Iterator[None]:
        """Prints what happened to clients during a step; `most_down` members may be down at once."""
        began = time.monotonic()
        self.load.begin()
        self.watch.most_down = set()
        yield
        self.settle()
        self.watch.catch_up()
        load, watch = self.load, self.watch
        print(
            f"{name:<32} {time.monotonic() - began:6.1f} s {load.calls:6} calls {load.retries:4} retries "
            f"{load.longest_gap_s:6.2f} s without a write, {len(watch.most_down)} members down at once",
            flush=True,
        )
        problems = load.problems[:20]
        if len(watch.clusters) != 1:
            problems.append(f"clusters: {watch.clusters}")
        if most_down is not None and len(watch.most_down) > most_down:
            problems.append(f"down at once: {sorted(watch.most_down)}; see observer.log")
        if problems:
            raise Wrong("\n".join(problems))

    def finish(self) -> None:
        """Reads everything back through each member."""
        self.load.stop()
        for endpoint in endpoints().values():
            self.load.check(endpoint)
        if self.load.problems:
            raise Wrong("\n".join(self.load.problems))
        print(f"{len(self.load.written)} acknowledged writes, read back through every member; 1 cluster")


def endpoints() -> dict[str, str]:
    """Returns the addresses of the members' pods by their names."""
    selector = "labelSelector=app.kubernetes.io/component=member"
    pods = cluster.get(f"/api/v1/namespaces/{NAMESPACE}/pods?{selector}")["items"]
    return {
        pod["metadata"]["name"]: f"{pod['status']['podIP']}:{PORT}" for pod in pods if "podIP" in pod["status"]
    }


def node_of(pod: str) -> str:
    return kubectl("get", "pod", pod, "--output=jsonpath={.spec.nodeName}")


def released(release: Release) -> None:
    """From the chart of the last release, which `main` has installed for this step. The chart of the oldest release
    follows, without load. Both run today's binary."""
    with release.step("upgrade from the last release"):
        release.chart = charts.CHART
        release.upgrade(**{"config.audit-log": "/var/lib/mokv/$(POD_NAME).audit"})
    if len({file.name for file in cluster.WORK.glob(f"node-*/lib/volumes/*/{SET}-?.audit")}) != 3:
        raise Wrong("the setting in `config` has not reached each member")
    charts.upgrade_each_release()


def test(release: Release) -> None:
    with release.step("helm test"):
        helm("test", "kv", "--hide-notes")


def upgrade(release: Release) -> None:
    with release.step("upgrade"):
        release.upgrade(image_tag="two")


def upgrade_twice(release: Release) -> None:
    """The second upgrade comes while pod 0, the last of the first rollout, is down."""
    with release.step("upgrade during an upgrade"), pod_0_down(release):
        release.upgrade(podAnnotations_change="second")
        time.sleep(10)


def upgrade_without_hook(release: Release) -> None:
    """The same without the preStop hook. Kubernetes stops a second member, and the observer must see that."""
    with release.step("the same without the hook", most_down=None), pod_0_down(release, preStopHook="false"):
        release.upgrade(podAnnotations_change="second")
        until("two members are down at once", lambda: len(release.watch.most_down) >= 2, SETTLE_LIMIT_S)
    with release.step("the hook returns"):
        release.upgrade(preStopHook="true")


def upgrade_badly(release: Release) -> None:
    """The same, but pod 0 cannot start with the second upgrade. Pod 2 waits for it until the rollback."""
    with release.step("bad upgrade during an upgrade"):
        with pod_0_down(release):
            release.break_image()
            kubectl("delete", "pod", f"{SET}-0")
        until_image_is_missing("0")
        time.sleep(10)
        helm("rollback", "kv")
        kubectl("delete", "pod", f"{SET}-0")


@contextmanager
def pod_0_down(release: Release, **values: str) -> Iterator[None]:
    """Upgrades the release, and keeps pod 0 from its node, on which its volume is, when the rollout has
    come to it."""
    node = node_of(f"{SET}-0")
    kubectl("cordon", node)
    release.upgrade(podAnnotations_change="first", **values)
    phase = ["get", "pod", f"{SET}-0", "--ignore-not-found", "--output=jsonpath={.status.phase}"]
    until("pod 0 is pending", lambda: kubectl(*phase) == "Pending", SETTLE_LIMIT_S)
    yield
    kubectl("uncordon", node)


def until_image_is_missing(pod: str) -> None:
    waiting = "--output=jsonpath={.status.containerStatuses[0].state.waiting.reason}"
    reason = ["get", "pod", f"{SET}-{pod}", "--ignore-not-found", waiting]
    until("the image is missing", lambda: "Image" in kubectl(*reason), SETTLE_LIMIT_S)


def restart(release: Release) -> None:
    with release.step("rollout restart"):
        kubectl("rollout", "restart", f"statefulset/{SET}")
    if release.load.retries:
        raise Wrong("calls failed during the restart; see clients.log")


def scale(release: Release) -> None:
    """Up on new volumes, down with members that leave, and up on the volumes that they left."""
    for replicas in [5, 3, 1, 3]:
        with release.step(f"scale to {replicas}", most_down=None):
            release.upgrade(replicas=str(replicas))
            release.watch.replicas = replicas


def scale_restarting(release: Release) -> None:
    """Down while a pod is told to stop, and waits for another one."""
    with release.step("scale to 1 during a restart", most_down=None):
        kubectl("rollout", "restart", f"statefulset/{SET}")
        stopping = ["get", "pods", "--output=jsonpath={.items[*].metadata.deletionTimestamp}"]
        until("a pod stops", lambda: kubectl(*stopping), SETTLE_LIMIT_S)
        release.upgrade(replicas="1")
        release.watch.replicas = 1
    with release.step("scale to 3", most_down=None):
        release.upgrade(replicas="3")
        release.watch.replicas = 3


def scale_crashed(release: Release) -> None:
    """Down while the node of a pod is down: the member on it cannot leave, and the others remove it."""
    with release.step("scale to 1 without a node", most_down=None):
        node = int(node_of(f"{SET}-2").removeprefix("node-"))
        cluster.crash_node(node)
        release.upgrade(replicas="1")
        release.watch.replicas = 1
        until("pod 0 is alone", lambda: members(endpoints()[f"{SET}-0"]) == [(f"{SET}-0", True)], SETTLE_LIMIT_S)
        cluster.start_node(node)
    with release.step("scale to 3", most_down=None):
        release.upgrade(replicas="3")
        release.watch.replicas = 3


def drain(release: Release) -> None:
    with release.step("drain a node"):
        node = node_of(f"{SET}-1")
        kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=120s")
        kubectl("uncordon", node)


def crash(release: Release) -> None:
    with release.step("a node crashes"):
        node = int(node_of(f"{SET}-2").removeprefix("node-"))
        cluster.crash_node(node)
        time.sleep(5)
        cluster.start_node(node)


def lose_volume(release: Release) -> None:
    with release.step("lost volume of pod 0"):
        kubectl("delete", f"pvc/data-{SET}-0", f"pod/{SET}-0")


def resize(release: Release) -> None:
    """Runs the manual's commands, although local volumes do not really grow."""
    page, ids = "../deploy/mokv/README.md", ["get", "pods", *endpoints(), "--output=jsonpath={.items[*].metadata.uid}"]
    before = kubectl(*ids)
    # The new StatefulSet lacks the annotation of an earlier `kubectl rollout restart`.
    restarts = "restartedAt" in kubectl("get", f"statefulset/{SET}", "--output=jsonpath={.spec.template.metadata}")
    with release.step("larger volumes", most_down=int(restarts)):
        charts.follow(page, "Larger volumes")
    if (kubectl(*ids) != before) != restarts:
        raise Wrong("no pod was replaced" if restarts else "pods were replaced")
    with release.step("more memory"):
        charts.follow(page, "More memory")
        release.upgrade(storage="8Gi", resources_requests_memory="2Gi", resources_limits_memory="2Gi")
    for pod in endpoints():
        metrics = kubectl("get", f"--raw=/api/v1/namespaces/{NAMESPACE}/pods/{pod}:4000/proxy/metrics")
        if f"mokv_store_memory_limit_bytes {3 << 29}" not in metrics:
            raise Wrong(f"{pod} does not use its new memory")


def lose_majority(release: Release) -> None:
    """Pod 0 returns empty. Pod 2 is away during `mokv recover`, and then returns with its old data."""
    away = f"{SET}-2"
    node = node_of(away)
    kubectl("cordon", node)
    with majority_lost(release) as revision:
        charts.follow("lost-majority.md", "With the Helm chart")
        written = Client(release.load).call("Set", kv_pb2.SetRequest(key=f"{users.PREFIX}recovered"))
        if written.revision <= revision + REVISION_BUMP:
            raise Wrong(f"the revision has only risen from {revision} to {written.revision}")

        kubectl("uncordon", node)
        fenced = "has replaced this member's cluster"
        until("pod 2 is fenced", lambda: fenced in kubectl("logs", away), SETTLE_LIMIT_S, (Failed,))
        charts.follow("lost-majority.md", "Replace the remaining pods")


@contextmanager
def majority_lost(release: Release) -> Iterator[int]:
    """Deletes pods 0 and 2 at once, and yields the last revision. The block must recover all writes from pod 1."""
    load, watch, survivor = release.load, release.watch, endpoints()[f"{SET}-1"]
    with release.step("lost majority", most_down=None):
        until("the clients have written", lambda: len(load.written) >= MIN_BACKED_UP_KEYS, SETTLE_LIMIT_S)
        load.stop()
        revision = Client(load).call("Set", kv_pb2.SetRequest(key=f"{users.PREFIX}last")).revision
        load.check(survivor)

        kubectl("delete", "pvc", f"data-{SET}-0", "--wait=false")
        kubectl("delete", "pod", f"{SET}-0", f"{SET}-2", "--grace-period=1")
        until("the majority is lost", lambda: (it := status(survivor)) and not it.leader, SETTLE_LIMIT_S)
        # A server that has never known a leader keeps gRPC clients waiting.
        until("pod 0 is back", lambda: "waiting for a cluster" in kubectl("logs", f"{SET}-0"), SETTLE_LIMIT_S, (Failed,))
        watch.catch_up()
        watch.clusters = set()
        yield revision

        release.settle()
        for endpoint in endpoints().values():
            load.check(endpoint)
        if release.has_users:
            check_rights()
        load.start()


def bad_image(release: Release) -> None:
    """An image that does not exist, and a rollback."""
    with release.step("bad image, rolled back"):
        release.break_image()
        until_image_is_missing("2")
        helm("rollback", "kv")


def reinstall(release: Release) -> None:
    """The volumes outlive the release."""
    with hooks_succeed(), release.step("uninstall and reinstall", most_down=None):
        helm("uninstall", "kv", "--wait")
        release.upgrade()


@contextmanager
def hooks_succeed(leaving: str = "") -> Iterator[None]:
    """Fails if a preStop hook fails within the block, except in the pod whose member is `leaving`.

    A server exits once it has left. It is its container's first process, so the kernel then kills a hook
    that has not returned yet (exit code 137). `Release.settle` checks that the member has left.
    """
    before = failed_hooks()
    yield
    if pods := {pod for pod, _ in failed_hooks() - before} - {leaving}:
        raise Wrong(f"the preStop hook failed in {sorted(pods)}")


def failed_hooks() -> set[tuple[str, str]]:
    """Returns the pod and the resource version of each event of a failed preStop hook."""
    events = cluster.get(f"/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=reason=FailedPreStopHook")["items"]
    return {(event["involvedObject"]["name"], event["metadata"]["resourceVersion"]) for event in events}


@hooks_succeed(leaving=f"{SET}-3")
def runtime_default(release: Release) -> None:
    """Runs every pod and hook of the chart with containerd's own profile, which blocks io_uring. The
    namespace enforces `restricted`. During both rollouts, members on epoll and on io_uring form one cluster."""
    with release.step("to RuntimeDefault"):
        release.upgrade(seccompInstaller_enabled="false", seccompProfile_type="RuntimeDefault")
    for replicas in [4, 3]:
        with release.step(f"RuntimeDefault: scale to {replicas}", most_down=None):
            release.upgrade(replicas=str(replicas))
            release.watch.replicas = replicas
        check_fallbacks(1)
    with release.step("RuntimeDefault: test, backup", most_down=0):
        helm("test", "kv", "--hide-notes")
        back_up(release)
    with release.step("back to io_uring"):
        profile = {"seccompProfile_type": "Localhost", "seccompProfile_localhostProfile": "mokv.json"}
        release.upgrade(seccompInstaller_enabled="true", io="uring", **profile)
    check_fallbacks(0)


def check_fallbacks(expected: int) -> None:
    for pod in endpoints():
        if (found := kubectl("logs", pod).count(FALLBACK)) != expected:
            raise Wrong(f"{pod} logged {FALLBACK!r} {found} times, not {expected}")


def enable_backups(release: Release, **values: str) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}, "spec": spec}
    kubectl("apply", "--filename=-", stdin=json.dumps(claim))
    release.upgrade(backup_enabled="true", backup_volume_persistentVolumeClaim_claimName="backups", **values)


def back_up(release: Release) -> None:
    """Runs the chart's backup job once, and verifies the file on its volume."""
    enable_backups(release)
    kubectl("create", "job", "once", f"--from=cronjob/{SET}-backup")
    kubectl("wait", "job/once", "--for=condition=Complete", f"--timeout={SETTLE_LIMIT_S}s")
    [file] = cluster.WORK.glob("node-*/lib/volumes/*/once.mokv")
    cluster.run(os.environ["MOKV"], "snapshot", "status", str(file))
    file.unlink()
    kubectl("delete", "job/once")
    release.upgrade(backup_enabled="false")


def tls(release: Release) -> None:
    """From plaintext to TLS."""
    certificates.create(release.authorities[0])
    with release.step("TLS beside plaintext"):
        release.upgrade(tls_enabled="true", tls_existingSecret=certificates.SECRET, tls_allowPlaintext="true")
    release.dial_with_tls()
    release.load.reconnect()
    with release.step("TLS alone"):
        release.upgrade(tls_allowPlaintext="false")


def rotate(release: Release) -> None:
    """To another certificate, CA and gossip key. It needs TLS."""
    for done, name in enumerate(certificates.rotations(*release.authorities), start=1):
        with release.step(name):
            # The kubelet reads the secrets of a changed pod at once.
            kubectl("annotate", "pods", "--all", "--overwrite", f"rotation={done}")
            until("all members use the new files", lambda done=done: has_reloaded(done), SETTLE_LIMIT_S)
            release.load.reconnect()


def has_reloaded(times: int) -> bool:
    return all(kubectl("logs", pod).count(certificates.RELOADED) >= times for pod in endpoints())


def auth(release: Release) -> None:
    """Turns access control on as the chart's README says. Then the test needs its user."""
    users.create_secret()
    with release.step("the chart gets a password"):
        release.upgrade(auth_existingSecret=users.SECRET)
    with release.step("access control on"):
        release.upgrade(**users.VALUES)
        release.has_users = True
        helm("test", "kv", "--hide-notes")
        # The value also gives the members `await-auth`, so their pods are replaced.
        release.settle()
        check_rights()


def passwords(release: Release) -> None:
    """Changes root's password. Then the archiver, the test, a backup and the hook need the new one."""
    with release.step("an archiver with users", most_down=0):
        release.upgrade(archive_enabled="true", archive_volume_emptyDir_sizeLimit="1Gi")
        until_archived(release)
    with release.step("a new password", most_down=0):
        previous = users.PASSWORDS[users.ROOT]
        users.PASSWORDS[users.ROOT] += "-new"
        users.create_secret(previous)
        release.upgrade()
        check_rights()
        # The kubelet reads the secrets of a changed pod at once.
        kubectl("annotate", "pods", "--all", "--overwrite", "password=new")
        until_archived(release)
        helm("test", "kv", "--hide-notes")
        back_up(release)
        release.upgrade(archive_enabled="false")
    with hooks_succeed(leaving=f"{SET}-3"):
        for replicas in [4, 3]:
            with release.step(f"with users: scale to {replicas}", most_down=None):
                release.upgrade(replicas=str(replicas))
                release.watch.replicas = replicas


def until_archived(release: Release) -> None:
    revision = Client(release.load).call("Set", kv_pb2.SetRequest(key=f"{users.PREFIX}archived")).revision
    command = ["/mokv", "snapshot", "status", f"/archive/{SET}", f"--at={revision}"]

    def has_it() -> bool:
        try:
            return bool(kubectl("exec", f"deployment/{SET}-archive", "--", *command))
        except Failed:
            return False

    until("the archive has a new write", has_it, SETTLE_LIMIT_S)


def check_rights() -> None:
    """Every member refuses a caller without a user, and the clients' user outside of its keys."""
    for pod, endpoint in endpoints().items():
        found = [write_as(endpoint, user, "other") for user in [None, users.CLIENT, users.ROOT]]
        if found != ["NEEDS_LOGIN", "PERMISSION_DENIED", "OK"]:
            raise Wrong(f"{pod} answers nobody, a client and root with {found}")


def restore(release: Release) -> None:
    """Waits for a scheduled backup, deletes the volumes of all members, and restores it as the manual says.
    The new cluster must have exactly the writes from before the backup, and the users."""
    load, watch, later = release.load, release.watch, f"{users.PREFIX}after-the-backup"
    with release.step("scheduled backup"):
        until("the clients have written", lambda: len(load.written) >= MIN_BACKED_UP_KEYS, SETTLE_LIMIT_S)
        load.stop()
        enable_backups(release, backup_schedule="* * * * *")
        jobs = ["get", "jobs", f"--field-selector=metadata.name!={SET}-auth"]
        done = "--output=jsonpath={.items[?(@.status.succeeded==1)].metadata.name}"
        job = until("the CronJob saves a backup", lambda: kubectl(*jobs, done).split(), SETTLE_LIMIT_S)[0]
        kubectl("patch", f"cronjob/{SET}-backup", '--patch={"spec": {"suspend": true}}')
        revision = Client(load).call("Set", kv_pb2.SetRequest(key=later)).revision
    with release.step("restore", most_down=None):
        kubectl("scale", f"statefulset/{SET}", "--replicas=0")
        kubectl("delete", *(it for it in kubectl("get", "pvc", "--output=name").split() if f"/data-{SET}-" in it))
        watch.catch_up()
        old, watch.clusters = watch.clusters, set()
        objects = RESTORE_POD.read_text().replace("IMAGE", "mokv:one").replace("BACKUP", f"{job}.mokv")
        kubectl("apply", "--filename=-", stdin=objects)
        phase = ["get", "pod/restore", "--output=jsonpath={.status.phase}"]
        until("the restore ends", lambda: kubectl(*phase) in {"Succeeded", "Failed"}, SETTLE_LIMIT_S)
        if "restored" not in (said := kubectl("logs", "restore")):
            raise Wrong(f"the restore failed: {said}")
        kubectl("delete", "pod/restore")
        kubectl("scale", f"statefulset/{SET}", "--replicas=1")
        ready = ["get", f"statefulset/{SET}", "--output=jsonpath={.status.readyReplicas}"]
        until("the restored pod is ready", lambda: kubectl(*ready) == "1", SETTLE_LIMIT_S)
        kubectl("scale", f"statefulset/{SET}", "--replicas=3")
        release.settle()
        for endpoint in endpoints().values():
            load.check(endpoint)
        client = Client(load)
        if old & watch.clusters or client.call("Get", kv_pb2.GetRequest(key=later)):
            raise Wrong("the old cluster has survived")
        if client.call("Set", kv_pb2.SetRequest(key=later)).revision <= revision:
            raise Wrong("a revision repeats")
        if release.has_users:
            check_rights()
        print(f"{len(load.written)} acknowledged writes are back from {job}.mokv", flush=True)
        load.start()
        release.upgrade(backup_enabled="false")
        helm("test", "kv", "--hide-notes")


def check_network_policy(release: Release) -> None:
    """Only the pods that the release names reach its members."""
    release.upgrade(**CLIENTS)
    for app, expected in [("web", "Succeeded"), ("other", "Failed")]:
        context = {"runAsUser": 65532, "runAsNonRoot": True, "allowPrivilegeEscalation": False}
        context |= {"capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}}
        command = ["/mokv", "check", f"--endpoints={SERVICE}"]
        if release.has_users:
            command += [f"--user={users.ROOT}:{users.PASSWORDS[users.ROOT]}"]
        container = {"name": "client", "image": "mokv:one", "command": command, "securityContext": context}
        container |= {"resources": {"requests": {"cpu": "10m", "memory": "32Mi"}}}
        if Security.trusted:
            container |= {"env": [{"name": "MOKV_CACERT", "value": "/tls/ca.crt"}]}
            container |= {"volumeMounts": [{"name": "tls", "mountPath": "/tls"}]}
        volumes = [{"name": "tls", "secret": {"secretName": certificates.SECRET, "optional": True}}]
        spec = {"restartPolicy": "Never", "containers": [container], "volumes": volumes}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": app, "labels": {"app": app}}, "spec": spec}
        kubectl("apply", "--filename=-", stdin=json.dumps(pod))
        phase = ["get", "pod", app, "--output=jsonpath={.status.phase}"]
        ended = until("the client ends", lambda: {"Succeeded", "Failed"} & {kubectl(*phase)}, SETTLE_LIMIT_S)
        if ended != {expected}:
            raise Wrong(f"a client with the label app={app}: {ended}")
    print("network policies are enforced")


STEPS: dict[str, Callable[[Release], None]] = {
    "released": released,
    "helm-4": lambda _: charts.upgrade_with_helm_4(),
    "go-program": lambda _: arrivals.go_program(),
    "bitnami": lambda _: arrivals.bitnami(),
    "bitnami-in-parent": lambda _: arrivals.bitnami_in_parent(),
    "new-with-users": lambda _: first_users.install_and_lose_all_volumes(),
    "test": test,
    "upgrade": upgrade,
    "upgrade-twice": upgrade_twice,
    "upgrade-without-hook": upgrade_without_hook,
    "upgrade-badly": upgrade_badly,
    "restart": restart,
    "scale": scale,
    "scale-restarting": scale_restarting,
    "scale-crashed": scale_crashed,
    "drain": drain,
    "crash": crash,
    "lose-volume": lose_volume,
    "lost-majority": lose_majority,
    "resize": resize,
    "bad-image": bad_image,
    "reinstall": reinstall,
    "runtime-default": runtime_default,
    "tls": tls,
    "rotate": rotate,
    "auth": auth,
    "passwords": passwords,
    "restore": restore,
}


def main() -> int:
    began = time.monotonic()
    is_secure = "--secure" in sys.argv
    omitted = {"released", "bitnami", "bitnami-in-parent", "resize", "tls", "auth"} if is_secure else set()
    steps = [name for name in STEPS if name not in omitted]
    names = [name for name in sys.argv[1:] if name != "--secure"] or steps
    if unknown := [name for name in names if name not in steps]:
        print(f"cannot run: {' '.join(unknown)}; choose from: {' '.join(steps)}", file=sys.stderr)
        return 2
    try:
        cluster.start(arrivals.etcd_image())
        print(f"{len(cluster.NODES)} nodes are ready after {time.monotonic() - began:.1f} s", flush=True)
        release = Release(is_secure, charts.released()[-1] if "released" in names else charts.CHART)
        print(f"the release is ready after {time.monotonic() - began:.1f} s", flush=True)
        for name in names:
            STEPS[name](release)
        release.finish()
        check_network_policy(release)
    except (Wrong, Late, Failed) as problem:
        print(f"FAILED: {problem}", file=sys.stderr)
        return 1
    print(f"{time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())

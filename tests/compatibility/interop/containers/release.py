"""A Helm release in the campaign's cluster, with clients that write to it and hold a lock."""

import json
import re
import shlex
from contextlib import contextmanager, suppress

from tests.compatibility.interop.containers import images
from tests.compatibility.interop.containers.commands import CampaignFailure, report, require, wait_for
from tests.compatibility.interop.containers.manifests import find_backup_name, read_script
from tests.compatibility.interop.containers.workload import UNAVAILABLE, Workload

CHART = "ops/container/chart"

WRITE_INTERVAL_S = 0.25
"""Several releases share the machine."""

TEST_TRIES = 3
"""``helm test`` also fails while servers stall, as they do on a busy machine."""


class Release:
    """Runs Helm and kubectl for one release, from the directory ``cwd``, which has the repository's ``ops``.

    ``name`` must contain ``zookeeper``, so that it is also the name of the StatefulSet.
    """

    def __init__(self, cluster, namespace, cwd, name="zookeeper"):
        self.name, self.namespace, self.cwd = name, namespace, cwd
        self.scope = f"--namespace={namespace}"
        self.cluster = cluster
        self.helm_version = 4

    def report(self, line):
        report(f"{self.namespace}/{self.name}: {line}")

    def run(self, script):
        """Run shell commands that must succeed, and return their output."""
        script = f"registry=localhost\n{script}"
        return self.cluster.run_script(script, self.scope, cwd=self.cwd, helm_version=self.helm_version)

    def follow_manual(self, word, **variables):
        """Run the manual's block of commands that contains ``word``, with the given shell variables."""
        assignments = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
        return self.run(assignments + read_script(word))

    def back_up(self):
        """Take a backup as the manual says, and return its name."""
        return find_backup_name(self.follow_manual("create job"))

    def hand_over(self, status, *, needs_certificates=False):
        """Hand over the leadership as the manual says. The shell command ``status`` must show each leader.

        If all clients need certificates, the admin port must refuse ``handover``, so the leader's pod is deleted.
        """

        def find_leader():
            """Return the leader's pod, or None during a leader change, or while DNS has that pod's former address."""
            found = re.search(r"(?m)^(\d) .* leader ", self.run(f"{status.rstrip()} || true"))
            return found and f"{self.name}-{int(found[1]) - 1}"

        leader = wait_for("status to show the leader", find_leader)
        if needs_certificates:
            output = self.run(f"leader={leader}\n! ({read_script('handover')}) 2>&1")
            require("clients need a certificate" in output, f"handover failed for another reason: {output}")
            self.run(f"kubectl delete pod {leader}; kubectl rollout status statefulset/{self.name} --timeout=10m")
        else:
            self.follow_manual("handover", leader=leader)
        wait_for("another leader after the handover", lambda: find_leader() not in (None, leader))
        self.report("status works in a pod, and the leader has moved")

    def install(self, values):
        return self.run(f"helm install {self.name} {CHART} --wait --timeout=10m --set {values}")

    def upgrade(self, values):
        return self.run(f"helm upgrade {self.name} {CHART} --reuse-values --wait --timeout=10m --set {values}")

    def uninstall(self):
        self.run(f"helm uninstall {self.name} --wait --cascade=foreground")

    def require_refusal(self, values, reason):
        """Require Helm to refuse an upgrade with a message that contains ``reason``."""
        output = self.run(f"! helm upgrade {self.name} {CHART} --reuse-values --set {values} 2>&1")
        require(reason in output, f"{values} was refused without the reason {reason!r}: {output}")
        self.report(f"{values} is refused: {reason}")

    def test(self, servers):
        """Require ``helm test`` to pass, and to show one leader among that many servers. Return its output."""
        script = f"""
            for _ in $(seq {TEST_TRIES}); do
                if output=$(helm test {self.name} --logs); then status=0; break; else status=1; fi
            done
            echo "$output"
            exit $status
        """
        output = self.run(script)
        roles = output.count(" leader "), output.count(" follower ")
        require(roles == (1, servers - 1), f"the ensemble does not have {servers} servers: {output}")
        self.report(f"helm test passes with {servers} servers")
        return output

    def read_pods(self):
        return self.cluster.get("pods", self.scope, f"--selector=app={self.name}")["items"]

    def read_addresses(self, count=3, port=2181):
        """Return the addresses of the first servers' Services, by the names of their pods."""
        services = {each["metadata"]["name"]: each["spec"] for each in self.cluster.get("svc", self.scope)["items"]}
        return {pod: (services[pod]["clusterIP"], port) for pod in (f"{self.name}-{n}" for n in range(count))}

    def make_workload(self, count=3, port=2181, addresses=None, **options):
        return Workload(addresses or self.read_addresses(count, port), interval_s=WRITE_INTERVAL_S, **options)

    def start_holder(self, pod, image, command, secret=None):
        """Start a pod that is never restarted, and that has the Secret ``secret`` at ``/secret``."""
        self.run(f"echo {shlex.quote(json.dumps(_describe_holder(pod, image, command, secret)))} | kubectl create -f -")

    @contextmanager
    def holding_lock(self, workload, *options, secret=None):
        """Hold a lock with ``trioquorum lock`` in a pod, which has the Secret ``secret`` at ``/secret``.

        Yields a function that takes the name of a step, and verifies the lock and the acknowledged writes.
        """
        hosts = ",".join(f"{pod}:{port}" for pod, (_, port) in workload.addresses.items())
        command = ["trioquorum", "lock", "/lock", "--ensemble", hosts, *options, "--", "sleep", "infinity"]
        pod = f"{self.name}-holder"
        self.start_holder(pod, images.SERVER, command, secret)
        holders = wait_for("the lock to be held", lambda: read_children(workload, "/lock"))

        def verify(step):
            workload.verify(f"{self.namespace}/{self.name}: {step}")
            phase = self.cluster.get("pod", self.scope, pod)["status"]["phase"]
            if phase != "Running" or wait_for("the lock", lambda: read_children(workload, "/lock")) != holders:
                raise CampaignFailure(f"{step}: the lock was lost: {self.run(f'kubectl logs {pod}')}")
            self.report(f"{step}: the lock is still held")

        yield verify
        self.run(f"kubectl delete pod {pod}")


def read_children(workload, path):
    """Return the children of a znode on the first server, or None if the server or the znode is unavailable."""
    with suppress(*UNAVAILABLE), workload.connect(next(iter(workload.addresses))) as client:
        return client.get_children(path)
    return None


def _describe_holder(name, image, command, secret):
    container = {
        "name": "holder",
        "image": f"{image}:latest",
        "imagePullPolicy": "Never",
        "command": command,
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "secret", "mountPath": "/secret"}] if secret else [],
    }
    spec = {
        "restartPolicy": "Never",
        "securityContext": {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        "volumes": [{"name": "secret", "secret": {"secretName": secret}}] if secret else [],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}

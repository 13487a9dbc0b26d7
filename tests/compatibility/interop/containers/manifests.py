"""Validates the shipped Kubernetes manifest and the manual's with an API server, and runs them under a kubelet."""

from typing import NamedTuple

from tests.compatibility.interop.containers import images
from tests.compatibility.interop.containers.cluster import Cluster
from tests.compatibility.interop.containers.commands import report, require, wait_for
from tests.compatibility.interop.containers.workload import Workload
from tests.project.docs.pages import ROOT

REPLICAS = 3
ROLLOUT_TIMEOUT_S = 600


class Manifest(NamedTuple):
    name: str
    """The name of the StatefulSet, and of the namespace that the campaign creates for it."""
    text: str
    client_port: int
    secret: str | None

    @property
    def scope(self):
        return f"--namespace={self.name}"


def read_manifests():
    return (
        Manifest("zookeeper", (ROOT / "ops/container/kubernetes.yaml").read_text(), 2181, None),
        Manifest("app", images.read_manual_file("cluster-deployment.md", "app.yaml"), 2888, images.APP_SECRET),
    )


def validate_manifests(cache, scratch):
    """The stage ``api-server``: strict validation, and admission of the pods at the ``restricted`` level."""
    cluster = Cluster(cache, scratch)
    cluster.start_control_plane()
    for manifest in read_manifests():
        _apply(cluster, manifest)
        report(f"{manifest.name}: the manifest is valid, and its pods are admitted at the restricted level")
        for right, wrong, complaint in (
            ("podManagementPolicy", "podManagementPolizy", "unknown field"),
            ("drop: [ALL]", "drop: []", "would violate PodSecurity"),
        ):
            done = cluster.attempt(
                *_apply_command(manifest), "--dry-run=server", stdin=manifest.text.replace(right, wrong)
            )
            require(done.returncode != 0 and complaint in done.stderr, f"{wrong!r} was not rejected: {done.stderr}")
    report("control: a misspelt field and a pod that keeps its capabilities are rejected")


def run_manifests(cache, scratch):
    """The stage ``kubelet``: both manifests under a write load, through a rolling update and deletions of pods."""
    images.build_app_image(scratch)
    cluster = Cluster(cache, scratch)
    cluster.start_control_plane()
    cluster.start_node()
    try:
        for manifest in read_manifests():
            cluster.add_volumes(REPLICAS)
            _apply(cluster, manifest)
            _disrupt(cluster, manifest)
            cluster.run("delete", manifest.scope, "statefulset", manifest.name)
    finally:
        (scratch / "pods.log").write_text(cluster.attempt("describe", "pods", "--all-namespaces").stdout)


def _apply_command(manifest):
    return "apply", manifest.scope, "--validate=strict", "--warnings-as-errors", "--filename=-"


def _apply(cluster, manifest):
    """Apply a manifest in a new namespace that enforces the ``restricted`` level, and wait until its pods exist."""
    cluster.run("create", "namespace", manifest.name)
    levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
    cluster.run("label", "namespace", manifest.name, *levels)
    if manifest.secret:
        cluster.run("create", manifest.scope, "secret", "generic", "app", f"--from-literal=secret={manifest.secret}")
    cluster.run(*_apply_command(manifest), stdin=manifest.text)
    wait_for(f"the pods of {manifest.name}", lambda: len(cluster.get("pods", manifest.scope)["items"]) == REPLICAS)


def _disrupt(cluster, manifest):
    name, scope = manifest.name, manifest.scope
    addresses, uids = {}, {}

    def wait_until_replaced(pods):
        """Wait until ``pods`` are new and all pods are ready. Meanwhile, the writers follow the pods' addresses."""
        old = {uids[pod] for pod in pods}

        def is_done():
            ready = 0
            for pod in cluster.get("pods", scope)["items"]:
                metadata, status = pod["metadata"], pod["status"]
                uids[metadata["name"]] = metadata["uid"]
                if "podIP" in status:
                    addresses[metadata["name"]] = (status["podIP"], manifest.client_port)
                for container in status.get("containerStatuses", []):
                    require(container["restartCount"] == 0, f"{metadata['name']} has crashed: {container}")
                    ready += container["ready"] and metadata["uid"] not in old
            return ready == REPLICAS

        wait_for(f"the pods of {name} to be ready", is_done, ROLLOUT_TIMEOUT_S)

    wait_until_replaced([])
    if name == "zookeeper":  # The manual's Service is headless, and has no address of its own.
        addresses["service"] = (cluster.get("service", name, scope)["spec"]["clusterIP"], manifest.client_port)
    pods = list(uids)
    with Workload(addresses, manifest.secret) as workload:
        workload.verify(f"{name}: apply")

        cluster.run("rollout", "restart", scope, f"statefulset/{name}")
        wait_until_replaced(pods)
        workload.verify(f"{name}: rolling update")

        leader = workload.find_leader(pods)
        cluster.run("delete", scope, "pod", leader, "--wait=false")
        wait_until_replaced([leader])
        workload.verify(f"{name}: delete the leader's pod")

        cluster.run("delete", scope, "pod", *pods, "--wait=false")
        wait_until_replaced(pods)
        workload.verify(f"{name}: delete all pods")

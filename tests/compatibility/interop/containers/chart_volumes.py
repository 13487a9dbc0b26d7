"""Scenarios in which the first two pods of a Helm release lose their volumes, again and again.

Only those two pods may vote without data, and DNS keeps their former addresses for a while. So they can elect each
other before the survivor reaches them.
"""

from tests.compatibility.interop.containers.commands import require, wait_for

ROUNDS = 5
LOST_PODS = ("zookeeper-0", "zookeeper-1")
SURVIVOR = "zookeeper-2"


def lose_beside_running_survivor(release):
    """The new pods must copy the survivor's data as soon as DNS has their addresses."""
    _repeat_loss(release, _replace_volumes)


def lose_beside_stopped_survivor(release):
    """The new pods must serve nothing, and report their wait, until the survivor returns."""
    _repeat_loss(release, _replace_volumes_without_survivor)


def make_survivor_workload(release):
    """Return a workload that verifies every server, but writes only through the survivor, so no write may be lost."""
    addresses = release.read_addresses()
    workload = release.make_workload(addresses={SURVIVOR: addresses[SURVIVOR]})
    workload.addresses |= addresses
    return workload


def _repeat_loss(release, lose_volumes):
    release.cluster.add_volumes(ROUNDS * len(LOST_PODS))
    release.install("replicas=3")
    with make_survivor_workload(release) as workload:
        workload.wait_for_writes()
        for number in range(1, ROUNDS + 1):
            lose_volumes(release)
            workload.verify(f"{release.namespace}: loss {number} of {ROUNDS}")


def _replace_volumes(release):
    """Delete both pods with their claims at once, and wait until new pods run on new claims."""
    names = " ".join([*(f"pvc/data-{pod}" for pod in LOST_PODS), *(f"pod/{pod}" for pod in LOST_PODS)])

    def read_ids():
        """Return the ids of those claims that are bound, and of those pods that run."""
        columns = "custom-columns=ID:metadata.uid,PHASE:status.phase"
        rows = release.run(f"kubectl get {names} --ignore-not-found --output={columns}").splitlines()
        return {row.split()[0] for row in rows if row.endswith(("Bound", "Running"))}

    former = read_ids()
    require(len(former) == 2 * len(LOST_PODS), "the pods are not running")
    # kubectl can miss the deletion of a pod whose name is used again at once, and then waits forever.
    release.run(f"kubectl delete {names} --wait=false")
    wait_for("new pods on new volumes", lambda: len(read_ids() - former) == len(former))


def _replace_volumes_without_survivor(release):
    def find_report():
        lines = release.run("kubectl exec zookeeper-0 -- trioquorum status 2>&1 || true").splitlines()
        return next((line for line in lines if "have not joined" in line), None)

    release.run("kubectl scale statefulset/zookeeper --replicas=2")
    release.run(f"kubectl wait --for=delete --timeout=2m pod/{SURVIVOR}")
    _replace_volumes(release)
    line = wait_for("status to report the wait", find_report)
    require("[3] have not joined" in line and "no time limit" in line, f"status reports another wait: {line}")
    servers = release.make_workload(len(LOST_PODS))
    require(not any(map(servers.read_mode, LOST_PODS)), "an empty server serves")
    release.report(f"status: {' '.join(line.split())}")
    release.run("kubectl scale statefulset/zookeeper --replicas=3")

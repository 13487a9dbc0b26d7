"""Scenarios in which a Helm release uploads its backups, and is restored as the manual says."""

import json
import re

from tests.compatibility.interop.containers import images
from tests.compatibility.interop.containers.chart_volumes import LOST_PODS, make_survivor_workload
from tests.compatibility.interop.containers.commands import require, start_daemon, wait_for
from tests.compatibility.interop.containers.manifests import create_restore_job, read_script
from tests.compatibility.interop.containers.release import CHART, read_children
from tests.compatibility.interop.containers.sandbox import HOST_ADDRESS
from tests.compatibility.interop.containers.workload import PARENT

COMPANY_VALUES = {
    "podLabels": {"team": "shop"},
    "podAnnotations": {"sidecar.istio.io/inject": "false"},
    "podSecurityContext": {"runAsUser": 1000840000, "fsGroup": 1000840000},
    "serviceAccountName": "shop",
    "networkPolicy": {"enabled": True, "clients": []},
}
"""Values that a company's policies may demand. The user id is of the kind that OpenShift assigns."""

_CONTAINER = {
    "image": f"{images.SERVER}:latest",
    "imagePullPolicy": "Never",
    "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    "volumeMounts": [{"name": "notes", "mountPath": "/notes"}],
}
EXTRA_VALUES = {
    "extraEnv": [{"name": "NOTE", "value": "/notes/note"}],
    "extraVolumes": [{"name": "notes", "emptyDir": {}}],
    "extraVolumeMounts": _CONTAINER["volumeMounts"],
    "initContainers": [_CONTAINER | {"name": "writer", "command": ["sh", "-c", "echo '{{ init }}' >/notes/note"]}],
    "sidecars": [
        _CONTAINER
        | {"name": "appender", "command": ["sh", "-c", "trap exit TERM; echo side >>/notes/note; sleep 1d & wait"]}
    ],
}
"""An init container and a sidecar write a file that the server's container finds through a variable."""


def read_names(workload):
    return set(wait_for("the znodes", lambda: read_children(workload, PARENT)))


class Backup:
    """Takes a backup as the manual says, while ``workload`` writes. It can then restore that backup."""

    def __init__(self, release, workload):
        self._release = release
        self._included = read_names(workload)
        self.name = release.back_up()
        written = read_names(workload)
        self._excluded = wait_for("a write after the backup", lambda: read_names(workload) - written)

    def copy_from_volume(self):
        require(self.name in self._release.follow_manual("ls /backups"), "the reader does not list the backup")
        self._release.follow_manual("helm get values", backup=self.name)

    def restore(self, servers, port=2181, **options):
        """Restore the local copy, and require every server to have the backup's znodes and no later ones."""
        release = self._release
        release.follow_manual("delete statefulset", backup=self.name)
        release.follow_manual("waitForRestore=true", backup=self.name)
        for pod, address in release.read_addresses(servers, port).items():
            restored = read_names(release.make_workload(addresses={pod: address}, **options))
            require(self._included <= restored, f"{pod} lacks znodes of the backup")
            require(restored.isdisjoint(self._excluded), f"{pod} has znodes from after the backup")
        reader = release.make_workload(1, port, **options)
        wait_for("the backup's lock to expire", lambda: not read_children(reader, "/lock") and read_names(reader))
        release.report(f"restored {len(restored)} znodes on {servers} servers, and none from after the backup")

    def require_repetition_refused(self):
        """Run the last commands of the restore again, from the copy into the pod on."""
        script = read_script("waitForRestore=true")
        output = self._release.run(f"backup={self.name}\n! ({script[script.index('kubectl cp') :]}) 2>&1")
        require("is not empty" in output, f"a repeated restore failed for another reason: {output}")


def restore_one_server(release):
    """With a company's values: the restore Job beside a running server, and two restores of the same backup."""
    (release.cwd / "company.json").write_text(json.dumps(COMPANY_VALUES))
    release.run("kubectl create serviceaccount shop")
    release.run(f"helm install zookeeper {CHART} --wait --timeout=10m --values=company.json --set replicas=1")
    require("standaloneEnabled" not in release.run("kubectl logs zookeeper-0"), "a single server logs a warning")
    with release.make_workload(1) as workload, release.holding_lock(workload) as verify:
        backup = Backup(release, workload)
        job = release.run(create_restore_job(backup.name, 0))
        output = release.run(f"kubectl wait --for=condition=Failed --timeout=5m {job}; kubectl logs {job}")
        require("stop its server" in output, f"the restore Job failed for another reason: {output}")
        release.run(f"kubectl delete {job} --cascade=foreground")
        backup.copy_from_volume()
        verify("the restore Job refuses a running server's volume")
    backup.restore(1)
    with release.make_workload(1) as workload:
        with release.holding_lock(workload) as verify:
            backup.require_repetition_refused()
            verify("a repeated restore command is refused")
        release.run("kubectl delete pod zookeeper-0")
        workload.verify(f"{release.namespace}: restart with waitForRestore still set")
    backup.copy_from_volume()
    backup.restore(1)
    release.test(1)


def restore_from_bucket(release):
    """Upload to an S3 server, lose the whole release with its backups, and restore three servers from the bucket."""
    settings = _start_s3_server(release)
    (release.cwd / "upload.yaml").write_text(images.read_manual_file("kubernetes.md", "upload.yaml"))
    (release.cwd / "rclone.env").write_text(settings.replace("change-this-too", "wrong"))
    release.install("replicas=3")
    with release.make_workload() as workload, release.holding_lock(workload) as verify:
        release.follow_manual("upload.yaml")
        _require_failed_upload(release)
        (release.cwd / "rclone.env").write_text(settings)
        release.run("kubectl delete secret rclone")
        release.follow_manual("upload.yaml")
        backup = Backup(release, workload)
        verify("upload a backup")
    release.run("helm get values zookeeper --output=yaml >saved-values.yaml")
    release.uninstall()
    release.run("kubectl delete pvc --all")
    require(backup.name in release.follow_manual("rclone lsf").split(), "the bucket does not list the backup")
    release.follow_manual("rclone copy", backup=backup.name)
    backup.restore(3)
    with release.make_workload() as workload, release.holding_lock(workload) as verify:
        backup.require_repetition_refused()
        verify("a repeated restore command is refused")
        release.follow_manual("data-$pod", pod="zookeeper-0")
        verify("replace the first pod's volume with waitForRestore still set")


def restore_beside_go_client(release):
    """With every addition to the pods: a restore beside a client that resolves names once, and two lost volumes."""
    (release.cwd / "extra.json").write_text(json.dumps(EXTRA_VALUES))
    release.run(f"helm install zookeeper {CHART} --wait --timeout=10m --values=extra.json")
    addresses = release.read_addresses()
    release.start_holder("go", images.HOLDERS, ["./holder", ",".join(f"{pod}:2181" for pod in addresses), "/go"])

    def is_connected_again():
        """The client logs one line for each failed attempt, and one when a server has accepted its session."""
        lines = re.findall("authenticated: |authentication failed|failed to connect", release.run("kubectl logs go"))
        return len(lines) > 1 and lines[-1] == "authenticated: "

    with release.make_workload() as workload:
        wait_for("the Go client's lock", lambda: read_children(workload, "/go"))
        backup = Backup(release, workload)
    backup.copy_from_volume()
    backup.restore(3)
    require(release.read_addresses() == addresses, "the restore has changed the address of a Service")
    wait_for("the Go client to connect again", is_connected_again)
    release.report("the Services have kept their addresses, and the Go client has connected again without a restart")
    note = release.run("kubectl exec zookeeper-0 -- sh -c 'cat $NOTE'")
    require(note == "{{ init }}\nside", f"the additions to the pod have written {note!r}")
    with make_survivor_workload(release) as workload:
        workload.wait_for_writes()
        release.follow_manual("data-${first", first=LOST_PODS[0], second=LOST_PODS[1])
        workload.verify(f"{release.namespace}: replace two lost volumes with waitForRestore still set")


def _start_s3_server(release):
    """Start a local S3 server with the manual's keys, and return the manual's ``rclone.env`` with its address."""
    settings, address = images.read_manual_file("kubernetes.md", "rclone.env"), f"{HOST_ADDRESS}:9000"
    keys = ",".join(re.findall(r"ACCESS_KEY\w*=(.*)", settings))
    (buckets := release.cwd / "buckets").mkdir()
    options = (f"--addr={address}", f"--auth-key={keys}")
    start_daemon(release.cwd / "s3.log", release.cluster.rclone, "serve", "s3", buckets, *options)
    return re.sub(r"https://\S+", f"http://{address}", settings)


def _require_failed_upload(release):
    """With a wrong key, the Job must fail after one backup."""
    release.run("kubectl create job refused --from=cronjob/zookeeper-backup")
    release.run("kubectl wait --for=condition=Failed --timeout=5m job/refused")
    pods = release.run("kubectl get pods --selector=job-name=refused --output=name").split()
    require(len(pods) == 1, "a failed upload has repeated the backup")
    output = release.run("kubectl logs job/refused --container=upload")
    require(re.search("403|SignatureDoesNotMatch", output), f"the upload failed for another reason: {output}")
    release.report("a refused upload fails the Job, without a second backup")

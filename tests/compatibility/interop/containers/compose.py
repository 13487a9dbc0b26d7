"""Runs the shipped Compose file and the manual's with podman-compose, and injects faults under a write load."""

import json
import os
import signal
from contextlib import contextmanager

from tests.compatibility.interop.containers import images
from tests.compatibility.interop.containers.commands import CampaignFailure, attempt, report, require, run, wait_for
from tests.compatibility.interop.containers.workload import LostWrites, Workload
from tests.project.docs.pages import ROOT


class ComposeProject:
    """The containers of one Compose file.

    ``ports`` maps each service to its client port. If the ports are ``published``, clients use them on loopback;
    otherwise they connect to the container's own address, which changes with every start.
    """

    def __init__(self, file, ports, scratch, *, published):
        self.addresses = {service: ("127.0.0.1", port) for service, port in ports.items()}
        self._file = file
        self._scratch = scratch
        self._published = published

    def podman(self, *arguments):
        """Run a podman command, with each service name replaced by the name of its container."""
        return run("podman", *(f"test_{word}_1" if word in self.addresses else word for word in arguments))

    def inspect(self, service):
        return json.loads(self.podman("inspect", service))[0]

    def is_healthy(self, service):
        """Run the service's health check; podman itself needs systemd to schedule it."""
        done = attempt("podman", "healthcheck", "run", self.inspect(service)["Id"])
        require(done.returncode in (0, 1), f"cannot run the health check of {service}: {done.stderr}")
        return done.returncode == 0

    def up(self):
        self._compose("up", "--detach", "--no-build")
        self._note_started(*self.addresses)

    def down(self, *options):
        self.save_logs()
        self._compose("down", "--timeout", "10", *options)
        require(not run("podman", "ps", "--all", "--quiet"), "containers remain after down")

    def start(self, *services):
        for service in services:
            # A container that has just exited cannot start until podman has cleaned up its network.
            self.podman("container", "cleanup", service)
            self.podman("start", service)
        self._note_started(*services)

    def stop(self, service):
        """Stop a container, which must exit by itself on SIGTERM."""
        self.podman("stop", "--time", "30", service)
        code = self.inspect(service)["State"]["ExitCode"]
        require(code == 0, f"{service} exited with {code} when it was stopped")

    def kill(self, *services):
        self.podman("kill", *services)
        self.podman("wait", *services)

    def save_logs(self):
        for service in self.addresses:
            done = attempt("podman", "logs", f"test_{service}_1")
            with (self._scratch / f"{service}.log").open("a") as log:
                log.write(done.stdout + done.stderr)

    def _compose(self, *arguments):
        environment = os.environ | {"SECRET": images.APP_SECRET}
        run("podman-compose", "--project-name", "test", "--file", self._file, *arguments, env=environment)

    def _note_started(self, *services):
        for service in services:
            container = self.inspect(service)
            require(container["State"]["Running"], f"{service} is not running: {container['State']}")
            if not self._published:
                (network,) = container["NetworkSettings"]["Networks"].values()
                self.addresses[service] = (network["IPAddress"], self.addresses[service][1])
        # Unless its MAC address was set explicitly, a bridge changes it when a container leaves. The other containers
        # would then lose DNS until their ARP entries expire.
        (bridge,) = json.loads(run("ip", "-json", "link", "show", "type", "bridge"))
        run("ip", "link", "set", bridge["ifname"], "address", "02:00:00:00:77:01")


def run_shipped_file(_cache, scratch):
    """The stage ``compose``: ``ops/container/compose.yaml``, through its published ports."""
    ports = {"zoo1": 2181, "zoo2": 2182, "zoo3": 2183}
    project = ComposeProject(ROOT / "ops/container/compose.yaml", ports, scratch, published=True)
    with _running(project) as workload:
        _check_health_checks(project, workload)
        _check_restart_policy(project, workload)
        _inject_faults(project, workload)


def run_manual_file(_cache, scratch):
    """The stage ``compose-app``: the manual's Compose file, whose services each embed a peer."""
    images.build_app_image(scratch)
    file = scratch / "compose.yaml"
    file.write_text((ROOT / "ops/container/embedded/compose.yaml").read_text())
    project = ComposeProject(file, dict.fromkeys(["app-1", "app-2", "app-3"], 2888), scratch, published=False)
    with _running(project, images.APP_SECRET) as workload:
        wait_for(
            "an instance to win the election",
            lambda: any("leading with token" in project.podman("logs", service) for service in project.addresses),
        )
        _inject_faults(project, workload)


@contextmanager
def _running(project, secret=None):
    try:
        project.up()
        with Workload(project.addresses, secret) as workload:
            workload.verify("up")
            yield workload
    finally:
        project.save_logs()


def _check_health_checks(project, workload):
    require(all(map(project.is_healthy, project.addresses)), "a serving peer is reported as unhealthy")
    survivor, *others = project.addresses
    project.kill(*others)
    wait_for("the peer without a quorum to be unhealthy", lambda: not project.is_healthy(survivor))
    project.start(*others)
    workload.verify("kill two, which makes the third unhealthy")
    require(project.is_healthy(survivor), f"{survivor} stays unhealthy although it serves")


def _check_restart_policy(project, workload):
    leader = workload.find_leader()
    os.kill(project.inspect(leader)["State"]["Pid"], signal.SIGKILL)
    wait_for(f"podman to restart {leader}", lambda: project.inspect(leader)["RestartCount"])
    workload.verify("crash the leader, which is restarted automatically")


def _inject_faults(project, workload):
    for name, inject, recover in (
        ("kill", project.kill, project.start),
        ("stop", project.stop, project.start),
        ("pause", lambda it: project.podman("pause", it), lambda it: project.podman("unpause", it)),
    ):
        leader = workload.find_leader()
        inject(leader)
        workload.wait_for_writes(without=[leader])
        recover(leader)
        workload.verify(f"{name} the leader")

    for service in project.addresses:
        project.stop(service)
        project.start(service)
        workload.wait_for_writes()
    workload.verify("rolling restart")

    project.kill(*project.addresses)
    project.start(*project.addresses)
    workload.verify("kill all")

    project.down()
    project.up()
    workload.verify("down and up")

    project.down("--volumes")
    project.up()
    try:
        workload.verify("delete the volumes")
    except LostWrites:
        report("control: the check notices the loss when the volumes are deleted")
    else:
        raise CampaignFailure("the check did not notice that the volumes were deleted")

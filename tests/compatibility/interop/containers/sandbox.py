"""Confines a stage of the campaign, so that container engines and the kubelet cannot reconfigure the machine.

A stage is the first process of new PID, mount, UTS, IPC and cgroup namespaces. Unless it downloads something, it also
has its own network namespace, without a route to the outside. Its control groups are below one that exists only during
the stage, and the machine-wide kernel settings are read-only. When the stage exits, the kernel ends everything that it
started. ``run_confined`` is the outer half, and ``furnish`` is the inner half.
"""

import os
import resource
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from tests.compatibility.interop.containers.commands import run, start_daemon, wait_for

HOST_ADDRESS = "192.0.2.1"
"""The sandbox's address as containers see it, from a range that is reserved for documentation."""

CGROUP_ROOT = Path("/sys/fs/cgroup")


class Hierarchy(NamedTuple):
    """A mounted hierarchy of control groups."""

    mount_point: Path
    controllers: str
    """The controllers of a version 1 hierarchy, as mount options; empty for version 2."""
    own_group: str


def find_hierarchies():
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own_group = line.split(":", 2)
        for _, mount_point, kind, options, *_ in mounts:
            is_version_1 = kind == "cgroup" and set(controllers.split(",")) <= set(options.split(","))
            if is_version_1 or (kind == "cgroup2" and not controllers):
                yield Hierarchy(Path(mount_point), controllers, own_group.lstrip("/"))
                break


def run_confined(command, *, online):
    """Run ``command`` in new namespaces and control groups, and return its exit code."""
    with ExitStack() as cleanup:
        groups = []
        for hierarchy in find_hierarchies():
            # In version 2, a group that contains processes cannot pass controllers on to its children.
            parent = hierarchy.mount_point / (hierarchy.own_group if hierarchy.controllers else "")
            group = parent / f"trioquorum-containers-{os.getpid()}"
            group.mkdir()
            cleanup.callback(wait_for, f"the removal of {group}", lambda group=group: _remove_group(group))
            if "cpuset" in hierarchy.controllers:  # A new cpuset is empty, and accepts no process.
                for name in ("cpuset.cpus", "cpuset.mems"):
                    (group / name).write_text((parent / name).read_text())
            groups.append(group)
        join = "".join(f"echo $$ >'{group}/cgroup.procs'; " for group in groups)
        namespaces = ["--pid", "--mount", "--uts", "--ipc", "--cgroup", *([] if online else ["--net"])]
        unshare = ["unshare", *namespaces, "--kill-child", "--mount-proc"]
        # The init process reaps the orphans that container engines leave.
        words = ["sh", "-ec", join + 'exec "$@"', "sh", *unshare, "catatonit", "--", *map(str, command)]
        return subprocess.run(words, check=False).returncode


def _remove_group(group):
    """Try to remove a control group with its descendants, and return whether it is gone."""
    for directory, _, _ in os.walk(group, topdown=False):
        with suppress(OSError):  # The kernel is still ending its processes.
            Path(directory).rmdir()
    return not group.exists()


def furnish(cache, scratch, *, online):
    """Set up the mounts, the network and podman inside the new namespaces."""
    assert os.getppid() == 1, "not inside run_confined"
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    _mount_own_cgroups()
    run("mount", "--bind", "/proc/sys", "/proc/sys")
    if not online:
        run("mount", "--bind", "/proc/sys/net", "/proc/sys/net")  # These settings belong to the network namespace.
        _set_up_network(scratch)
    run("mount", "-o", "remount,bind,ro", "/proc/sys")
    _configure_podman(cache, scratch, online=online)


def replace_file(path, text, scratch):
    """Give the file ``path`` different contents, for the sandbox only."""
    replacement = scratch / str(path).replace("/", "_")
    replacement.write_text(text)
    run("mount", "--bind", replacement, path)


def _mount_own_cgroups():
    """Replace the machine's cgroup mounts with mounts whose root is the sandbox's group."""
    hierarchies = list(find_hierarchies())
    run("umount", "--recursive", CGROUP_ROOT)
    if any(hierarchy.controllers for hierarchy in hierarchies):
        run("mount", "-t", "tmpfs", "tmpfs", CGROUP_ROOT)
    for mount_point, controllers, _ in hierarchies:
        mount_point.mkdir(exist_ok=True)
        if controllers:
            run("mount", "-t", "cgroup", "-o", controllers, "cgroup", mount_point)
            continue
        run("mount", "-t", "cgroup2", "cgroup2", mount_point)
        (mount_point / "campaign").mkdir()
        for pid in (1, os.getpid()):
            (mount_point / "campaign/cgroup.procs").write_text(str(pid))


def _set_up_network(scratch):
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", HOST_ADDRESS, "dev", "lo")
    # The name of a stopped container is forwarded to this server, which answers NXDOMAIN as a real one would.
    options = ("--keep-in-foreground", "--conf-file=", "--no-resolv", "--local=/#/", "--bind-interfaces")
    start_daemon(scratch / "dnsmasq.log", "dnsmasq", *options, f"--listen-address={HOST_ADDRESS}")
    replace_file("/etc/resolv.conf", f"nameserver {HOST_ADDRESS}\n", scratch)


def _configure_podman(cache, scratch, *, online):
    """Let an online stage write to the cached images. Other stages only read them, and leave no containers behind."""
    images = cache / "images"
    storage = f"""
        [storage]
        driver = "overlay"
        runroot = "/run/podman-storage"
        graphroot = "{images if online else scratch / "storage"}"
        options.additionalimagestores = {[] if online else [str(images)]}
    """
    # Podman's default limits may exceed the hard limits, which not every root user may raise.
    limits = {"nofile": resource.RLIMIT_NOFILE, "nproc": resource.RLIMIT_NPROC}
    ulimits = ["{0}={2}:{2}".format(name, *resource.getrlimit(limit)) for name, limit in limits.items()]
    engine = f"""
        containers = {{default_ulimits = {ulimits}, log_driver = "k8s-file", pids_limit = 0}}
        engine = {{runtime = "runc", cgroup_manager = "cgroupfs", events_logger = "none", lock_type = "file"}}
        network = {{network_backend = "netavark", network_config_dir = "/run/podman-networks"}}
    """
    for variable, text in (("CONTAINERS_STORAGE_CONF", storage), ("CONTAINERS_CONF", engine)):
        file = scratch / f"{variable.lower()}.toml"
        file.write_text(text)
        os.environ[variable] = str(file)

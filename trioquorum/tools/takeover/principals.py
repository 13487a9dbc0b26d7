"""Finds the Kerberos principals with which servers would refuse each other during or after a migration.

The two implementations admit different peers. ZooKeeper ignores a principal's name and realm, and requires its host to
be in the server list. trioquorum follows ``config/peer_principals.py``. Java also expands a short host name with DNS
before it requests a ticket, which trioquorum does not. These checks read only the files, because each failed login at
the KDC counts towards a lockout.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import permutations
from typing import Final

from trioquorum.config import ServerConfig
from trioquorum.config.checks import peer_addresses
from trioquorum.config.keytabs import find_peer_kerberos
from trioquorum.config.peer_principals import Principal, describe_wrong_service
from trioquorum.tools.takeover.files import File, Kind
from trioquorum.transport import WILDCARD_HOSTS

Version = tuple[int, int, int]

_HOST_REQUIRED_SINCE: Final = {(3, 7): (3, 7, 2), (3, 8): (3, 8, 3), (3, 9): (3, 9, 1)}
"""The first release of each line of ZooKeeper that refuses a principal without a host (CVE-2023-44981)."""


def find_problems(files: Sequence[File], versions: Collection[Version], to: Kind) -> Iterator[str]:
    """Yield each reason why a login between servers would fail. ``versions`` are those of the running ZooKeepers."""
    for file in files:
        if versions or to == "ZooKeeper":
            yield from _check_against_zookeeper(file, versions)
        if to == "trioquorum" and file.my_id is not None:
            yield from (f"{file.path}: {line}" for line in describe_wrong_service(file.config))
    for caller, called in permutations(files, 2) if to == "trioquorum" else ():
        yield from _check_admission(caller, called)


def find_warnings(files: Sequence[File], versions: Collection[Version], to: Kind) -> Iterator[str]:
    """Yield a warning for each requirement on principals that cannot be checked from here."""
    if (learner := _read_learner(files[0].config)) is None:
        return
    if to == "ZooKeeper" and not learner.host and not versions:
        yield f"{learner} has no host, so ZooKeeper refuses it since 3.7.2, 3.8.3 and 3.9.1; return to an older version"
    elif to == "trioquorum" and len({file.path.resolve() for file in files}) < len(files[0].config.peers):
        others = f" or {learner._replace(host='HOST')}, with a HOST in the server list" if learner.host else ""
        yield (
            f"the JAAS files of the other servers cannot be checked from here; the principal in their section "
            f"QuorumLearner must be {learner}{others}"
        )


def _check_against_zookeeper(file: File, versions: Collection[Version]) -> Iterator[str]:
    """Yield a reason if ZooKeeper would refuse the learner principal of ``file``."""
    if (learner := _read_learner(file.config)) is None:
        return
    hosts = _list_hosts(file.config)
    if not learner.host:
        is_refused = any(each >= _HOST_REQUIRED_SINCE.get(each[:2], (3, 10, 0)) for each in versions)
    else:  # A wildcard stands for a host that only the other servers' files name.
        is_refused = learner.host.lower() not in hosts and hosts.isdisjoint(WILDCARD_HOSTS)
    if is_refused:
        yield (
            f"{file.path}: ZooKeeper would refuse {learner}, which has no host of the server list; use "
            f"{learner._replace(host='HOST')} in the JAAS section QuorumLearner, with this server's listed HOST"
        )


def _check_admission(caller: File, called: File) -> Iterator[str]:
    """Yield a reason if a trioquorum server with the file ``called`` would refuse the login of ``caller``."""
    sends, accepts = caller.config.peer_sasl, called.config.peer_sasl
    if sends is None or accepts is None or not sends.proves:
        return
    theirs, ours = find_peer_kerberos(caller.config), find_peer_kerberos(called.config)
    if theirs is not None and ours is not None:
        # A principal without a realm has the default realm of its machine, which is unknown here.
        own = Principal.parse(ours.learner_principal, Principal.parse(theirs.learner_principal).realm)
        other = Principal.parse(theirs.learner_principal, own.realm)
        if str(other) not in own.list_admitted(_list_hosts(called.config)):
            yield (
                f"{called.path}: trioquorum would refuse {other} of {caller.path}; the principals in the JAAS section "
                f"QuorumLearner must all be {own}, or differ from it only in a host of the server list"
            )
    elif theirs is not None or ours is not None:
        yield f"only one of {caller.path} and {called.path} uses Kerberos between servers; use it in both"


def _read_learner(config: ServerConfig) -> Principal | None:
    """Return the principal with which the server logs in to its peers, or ``None`` if it sends no Kerberos login."""
    settings = find_peer_kerberos(config)
    return Principal.parse(settings.learner_principal) if settings is not None and settings.proves else None


def _list_hosts(config: ServerConfig) -> set[str]:
    return {place.host.lower() for spec in config.peers for each in peer_addresses(spec) for place in each.places}

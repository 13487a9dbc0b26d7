"""Helpers that write through the servers of a real ensemble, and reconfigure it."""

from tests.kit.mixed import MixedEnsemble
from tests.kit.processes import Ensemble
from trioquorum.tree.acl import digest_id

PASSWORD = "super:secret"

RECONFIG_SETTINGS = f'reconfig_enabled = true\nsuper_digest = "{digest_id(PASSWORD.encode())}"'


def write_through(ensemble: MixedEnsemble, i: int) -> None:
    """Write through server ``i``, and wait until all servers have applied the writes."""
    client = ensemble.client(i)
    client.create(f"/by{i}", b"x")
    client.create(f"/by{i}/own", ephemeral=True)
    for number in range(20):
        client.set(f"/by{i}", b"%d" % number)
    transaction = client.transaction()
    transaction.create(f"/by{i}/multi")
    transaction.check(f"/by{i}", 20)
    assert transaction.commit()[0] == f"/by{i}/multi"
    client.sync("/")
    session = client.client_id
    for other in ensemble.processes:
        seen = ensemble.client(other)
        seen.sync("/")
        assert seen.get(f"/by{i}")[0] == b"19"
        assert seen.exists(f"/by{i}/own").ephemeralOwner == session[0]
        seen.stop()
        seen.close()
    client.stop()
    client.close()
    ensemble.wait_equal()


def server_line(ensemble: Ensemble, i: int, role: str = "participant") -> str:
    quorum, election, client = ensemble.quorum_ports[i], ensemble.election_ports[i], ensemble.ports[i]
    return f"server.{i}=127.0.0.1:{quorum}:{election}:{role};127.0.0.1:{client}"

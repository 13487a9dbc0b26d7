"""``takeover`` stops no server whose replacement would refuse its open peer ports, and never refuses a rollback."""

import pytest

from tests.kit.command_line import run
from tests.kit.launcher import free_ports
from tests.kit.mixed import MixedEnsemble
from tests.tools.takeover.secured import JAAS, SASL_PROVIDER

pytestmark = [pytest.mark.long, pytest.mark.interop, pytest.mark.realtime, pytest.mark.timeout(240)]

DECLARATION = "trioquorum.trust_peer_network=true"
PEER_SASL = [f"quorum.auth.{key}=true" for key in ("enableSasl", "learnerRequireSasl", "serverRequireSasl")]


@pytest.mark.daily
@pytest.mark.parametrize("kind", ["java", "java-3.10"])
def test_each_server_is_asked_before_any_is_stopped(tmp_path, kind):
    """Server 1 authenticates peers, and 2 and 3 do not. Only 2 has the declaration, which its admin port shows."""
    (jaas := tmp_path / "jaas.conf").write_text(JAAS)
    admin = ["admin.enableServer=true", f"admin.serverPort={free_ports(1)[0]}"]
    own = {1: PEER_SASL, 2: [*PEER_SASL[:2], *admin, "admin.serverAddress=127.0.0.2", DECLARATION], 3: PEER_SASL[:2]}
    options = {"java.security.auth.login.config": str(jaas), "zookeeper.authProvider.1": SASL_PROVIDER}
    options["zookeeper.fips-mode"] = "false"
    with MixedEnsemble(tmp_path, {1: kind, 2: "java", 3: kind}, own_lines=own, properties=options) as ensemble:
        ensemble.start().wait_serving()

        def write(name, *lines):
            """Write a file for ``takeover`` alone. Its wildcard address keeps the ports from counting as local."""
            common = ["dataDir=/nowhere", "initLimit=10", "syncLimit=5", "quorumListenOnAllIPs=true", *admin]
            common += ["fips-mode=false", f"java.security.auth.login.config={jaas}", *ensemble.server_lines.values()]
            (tmp_path / name).write_text("\n".join((*common, *lines)))
            return tmp_path / name

        def find_obstacles(*arguments):
            code, output, error = run("takeover", *arguments)
            obstacles = [line.removeprefix("in the way: ") for line in output.splitlines() if "in the way:" in line]
            assert code == bool(obstacles), output + error
            return obstacles

        open_, declared = write("open.cfg"), write("declared.cfg", DECLARATION)
        (obstacle,) = find_obstacles(open_)
        assert (obstacle.startswith(f"{open_}: clients log in"), DECLARATION in obstacle) == (True, True)
        assert find_obstacles(open_, "--back") == []

        (obstacle,) = find_obstacles(declared)
        assert obstacle.startswith("server 1 and server 3: clients log in")
        assert find_obstacles(declared, "--only", 2) == []
        (obstacle,) = find_obstacles(open_, "--set", DECLARATION)  # A replacement does not get that option.
        assert obstacle.startswith(f"{open_}: clients log in")
        code, output, _ = run("takeover", declared, "--set", DECLARATION)
        assert (code, "note: server 1 and server 3: it cannot be verified" in output) == (0, True), output
        assert find_obstacles(*(write(f"zoo{i}.cfg", DECLARATION) for i in (1, 2, 3))) == []

        protected = write("protected.cfg", *PEER_SASL)
        (obstacle,) = find_obstacles(protected)
        assert obstacle.startswith("server 3: clients log in")

        stopped = tmp_path / "stopped"
        code, _, error = run(
            "takeover", protected, "--go", "--patience-s", 1, "--stop", f"touch {stopped}", "--start", "true"
        )
        assert (code, "server 3: clients log in" in error, stopped.exists()) == (1, True, False), error

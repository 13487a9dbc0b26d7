"""TLS and SASL between peers, as ``zoo.cfg`` asks for them."""

from pathlib import Path

import pytest

from tests.kit.certificates import peer_sasl, peer_tls
from trioquorum.config import ServerConfig
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError

SASL = "quorum.auth.enableSasl=true\n"


def load(folder: Path, text: str) -> ServerConfig:
    (folder / "myid").write_text("1")
    servers = "".join(f"server.{i}=10.0.0.{i}:2888:3888;2181\n" for i in (1, 2, 3))
    path = folder / "zoo.cfg"
    path.write_text(f"dataDir={folder}\ninitLimit=5\nsyncLimit=2\n{servers}{text}")
    return load_zoo_cfg(path)[0]


@pytest.mark.parametrize(
    ("switches", "dials", "plain_too"),
    [("portUnification=true", False, True), ("sslQuorum=true\nportUnification=true", True, True)]
    + [("sslQuorum=true", True, False)],
)
def test_the_steps_from_plain_text_to_tls(tmp_path: Path, switches: str, *, dials: bool, plain_too: bool) -> None:
    found = load(tmp_path, "\n".join([switches, *peer_tls(tmp_path, "10.0.0.1")])).peer_tls
    assert found is not None
    assert (found.dials, found.port_unification, found.hostname_verification) == (dials, plain_too, True)


def test_files_alone_switch_nothing_on(tmp_path: Path) -> None:
    ((key, file),) = peer_sasl(tmp_path).items()
    found = load(tmp_path, "\n".join([f"{key}={file}", *peer_tls(tmp_path, "10.0.0.1")]))
    assert found.peer_tls is None
    assert found.peer_sasl is None
    assert found.auth.sasl_users == {}


def test_the_steps_to_sasl(tmp_path: Path) -> None:
    ((key, file),) = peer_sasl(tmp_path).items()
    text = f"{key}={file}\n{SASL}"
    found = load(tmp_path, text).peer_sasl
    assert found is not None
    assert (found.user, found.users, found.proves, found.required) == ("peer", {"peer": "secret"}, False, False)
    found = load(tmp_path, f"{text}quorum.auth.learnerRequireSasl=true\nquorum.auth.serverRequireSasl=true").peer_sasl
    assert found is not None
    assert (found.proves, found.required) == (True, True)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("sslQuorum=true", "sslQuorum needs a file; name it in ssl.quorum.keyStore.location"),
        (SASL, "enableSasl needs the users of all peers; add java.security.auth.login.config=FILE"),
        ("quorum.auth.serverRequireSasl=true", "serverRequireSasl needs quorum.auth.learnerRequireSasl=true; add that"),
        (f"{SASL}java.security.auth.login.config=/jaas", "there is no section QuorumLearner; add it, or name another"),
    ],
)
def test_what_is_missing_is_named(tmp_path: Path, text: str, message: str) -> None:
    jaas = tmp_path / "jaas"
    jaas.write_text("Other {\n  org.example.DigestLoginModule required;\n};\n")
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text.replace("/jaas", str(jaas)))
    assert message in str(caught.value)

"""The checks of a server's own certificates at startup, in ``check`` and in ``takeover``."""

from pathlib import Path
from typing import Any

import pytest

from tests.kit.certificates import Authority
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.config.security import AuthSettings, PeerTlsSettings, TlsSettings, link_settings
from trioquorum.server.tls.certificate_checks import inspect_certificates
from trioquorum.server.tls.contexts import own_certificate
from trioquorum.server.tls.findings import Severity
from trioquorum.server.tls.settings_checks import unusable_files
from trioquorum.transport import Address

DAY_S = 86400


def config(folder: Path, *names: str, host: str = "127.0.0.1", **more: Any) -> ServerConfig:
    ca = Authority(folder)
    files = {"key_file": str(ca.issue("peer.pem", *names)), "trust_file": str(ca.file)}
    peer = PeerSpec(id=1, quorum=Address("tcp", host, 1), election=Address("tcp", host, 2))
    return ServerConfig(
        my_id=1,
        peers=(peer,),
        client_addresses=(),
        data_dir=folder,
        data_log_dir=folder,
        tls=TlsSettings(**files),
        peer_tls=PeerTlsSettings(**files, **more),
    )


async def test_expiring_and_expired_certificates_are_reported(tmp_path: Path) -> None:
    server = config(tmp_path, "127.0.0.1")
    ends = own_certificate(server.peer_tls).ends  # type: ignore[arg-type]
    assert await inspect_certificates(server, ends - 15 * DAY_S) == []
    soon = await inspect_certificates(server, ends - 13 * DAY_S)
    assert [(" expires on " in each.text, each.severity) for each in soon] == [(True, Severity.WARNING)] * 2
    late = await inspect_certificates(server, ends)
    assert [each.text.partition(", so ")[2] for each in late] == [
        "clients refuse it; renew it",
        "other peers refuse it; renew it",
    ]
    [early, _] = await inspect_certificates(server, 0)
    assert "is not valid yet" in early.text


async def test_websocket_certificate_is_checked(tmp_path: Path) -> None:
    file = Authority(tmp_path).issue("link.pem")
    links = link_settings(None, "", file, None, None)
    alone = ServerConfig(my_id=0, peers=(), client_addresses=(), data_dir=tmp_path, data_log_dir=tmp_path, links=links)
    [late] = await inspect_certificates(alone, 1e11)
    assert late.text.startswith(f"{file}: this server's certificate expired on ")


@pytest.mark.parametrize(
    ("names", "host", "refused"),
    [
        (["localhost"], "127.0.0.1", False),
        (["10.9.8.7"], "127.0.0.1", True),
        (["10.9.8.7"], "0.0.0.0", False),
        # Whoever cannot look the host up cannot say that the certificate is for another one.
        (["10.9.8.7"], "zk1.nowhere.invalid", False),
    ],
)
async def test_certificate_hostname_mismatch_is_reported(
    tmp_path: Path, names: list[str], host: str, refused: bool
) -> None:
    server = config(tmp_path, *names, host=host)
    now = own_certificate(server.peer_tls).ends - 100 * DAY_S  # type: ignore[arg-type]
    found = await inspect_certificates(server, now)
    assert [f"is for {names[0]} and not for {host}" in each.text for each in found] == [True] * refused
    lenient = config(tmp_path, *names, host=host, hostname_verification=False)
    assert await inspect_certificates(lenient, now) == []


def test_unusable_credential_files_are_reported(tmp_path: Path) -> None:
    server = config(tmp_path, "127.0.0.1")
    assert list(unusable_files(server)) == []
    (tmp_path / "ca.pem").unlink()
    assert list(unusable_files(server)) == [f"{tmp_path}/ca.pem: cannot be read: No such file or directory"]
    tickets = AuthSettings(kerberos_keytab=f"{tmp_path}/none", kerberos_principal="zookeeper/a@B.TEST")
    alone = ServerConfig(my_id=0, peers=(), client_addresses=(), data_dir=tmp_path, data_log_dir=tmp_path, auth=tickets)
    assert len(list(unusable_files(alone))) == 1

"""A proxy or sidecar on the server's machine does not make remote clients local."""

from types import SimpleNamespace

import pytest

from trioquorum.config import Settings
from trioquorum.server.admin import access
from trioquorum.server.admin.http import Head, Refused
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.client_port.four_letter import refusal
from trioquorum.server.client_port.locality import source_ip

POD = "192.0.2.1"
PROXY_HEADERS = ["x-forwarded-for", "x-forwarded-proto", "forwarded", "via", "x-real-ip", "x-envoy-attempt-count"]


def is_allowed(bound, source, local, headers, path="/commands/dump", token=""):
    settings = AdminSettings(host=bound, port=8080, token=token, others_get_numbers=bound == "0.0.0.0" and not token)
    head = Head(method="GET", path=path, headers=headers)
    try:
        access.check_remote_access(head, settings, access.client_ip(head, settings, source, local))
    except Refused:
        return False
    return True


@pytest.mark.parametrize("bound", ["127.0.0.1", "0.0.0.0"])
@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.6", "::1"])
def test_only_direct_loopback_requests_are_local(bound, source):
    for host in ("127.0.0.1:8080", "localhost:8080", "[::1]:8080", "127.0.1.1:9", "0.0.0.0:8080"):
        assert is_allowed(bound, source, "127.0.0.1", {"host": host})
    direct = {"host": "127.0.0.1:8080"}
    proxied = [(POD, direct), *(("127.0.0.1", {"host": host}) for host in (f"{POD}:8080", "zk.example.org", ""))]
    proxied += [("127.0.0.1", direct | {name: "127.0.0.1"}) for name in PROXY_HEADERS]
    for local, headers in proxied:
        assert not is_allowed(bound, source, local, headers), (local, headers)
        assert is_allowed(bound, source, local, headers, path="/metrics")
        assert is_allowed(bound, source, local, headers, token="checked-later")


def test_own_host_name_that_resolves_to_loopback_is_local():
    assert is_allowed("zk1", "127.0.0.1", "127.0.1.1", {"host": "zk1:8080"})


def test_forwarding_headers_never_make_a_client_local():
    headers = {"host": "127.0.0.1:8080"} | dict.fromkeys(PROXY_HEADERS, "127.0.0.1")
    assert not is_allowed("0.0.0.0", "198.51.100.7", POD, headers)


@pytest.mark.parametrize(
    ("source", "local", "is_local"),
    [
        ("127.0.0.1", "127.0.0.1", True),
        ("::ffff:127.0.0.6", "::ffff:127.0.1.1", True),
        ("::1", "::1", True),
        ("127.0.0.6", POD, False),
        ("::ffff:127.0.0.1", f"::ffff:{POD}", False),
        ("::1", "2001:db8::1", False),
        (POD, POD, False),
    ],
)
def test_four_letter_words_follow_the_same_rule(source, local, is_local):
    ip = source_ip(SimpleNamespace(getsockname=lambda: (local, 2181)), source)
    assert ip == source.removeprefix("::ffff:"), "ACLs see the address as ZooKeeper does"
    assert (refusal(Settings(), "dump", ip) == "") is is_local

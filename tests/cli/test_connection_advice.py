"""A command's advice after a failed connection depends on the kind of failure, and not on words in its description."""

import socket
import ssl
import struct
import threading
from contextlib import contextmanager, suppress

import pytest

from tests.kit.certificates import Authority
from tests.kit.command_line import run
from tests.kit.launcher import HOST, free_ports

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


@contextmanager
def listening(handle):
    """Yield a port at which a thread calls ``handle`` with each connection, and then closes that connection."""

    def serve():
        with suppress(OSError):  # The listener was shut down.
            while True:
                with listener.accept()[0] as connection, suppress(OSError):
                    connection.settimeout(5)
                    handle(connection)

    with socket.create_server((HOST, 0)) as listener:
        (thread := threading.Thread(target=serve)).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def close(connection):
    connection.recv(65536)


def reset(connection):
    connection.recv(1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def reply_in_plain_text(connection):
    connection.recv(65536)
    connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.mark.sampled(3)
@pytest.mark.parametrize("handle", [close, reset, reply_in_plain_text])
@pytest.mark.parametrize("command", ["ls / --wait 0.7", "status"])
def test_tls_at_a_plain_port_is_named_however_the_port_reacts(tmp_path, command, handle):
    with listening(handle) as port:
        code, output, errors = run(
            *command.split(), "-E", f"{HOST}:{port}", "--tls-authority", Authority(tmp_path).file
        )
    text = " ".join((output + errors).split())
    assert code
    assert "$SSL_CERT_FILE" in text, f"too slow, or the wrong advice: {text}"
    assert command == "status" or "trioquorum serve" not in text


@pytest.mark.sampled(1)
@pytest.mark.parametrize("host", ["quorum.test", "TLS.test"])
def test_host_name_does_not_change_the_advice(monkeypatch, host):
    real, hosts = socket.getaddrinfo, ",".join(f"{host}:{port}" for port in free_ports(2))
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **options: real(HOST, *args, **options))
    errors = run("ls", "/", "-E", hosts, "--wait", 0.3)[2]
    assert errors.endswith("or check that --ensemble names their client ports\n"), errors


def test_certificate_for_another_address_is_not_blamed_on_the_ca(tmp_path, monkeypatch):
    real, ca = socket.getaddrinfo, Authority(tmp_path)
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **options: real(HOST, *args, **options))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca.issue("server.pem"))
    with listening(lambda connection: context.wrap_socket(connection, server_side=True).close()) as port:
        errors = run("ls", "/", "-E", f"other.test:{port}", "--tls-authority", ca.file, "--wait", 1)[2]
    assert errors.endswith("(connect to an address that the certificate contains)\n"), f"too slow, or: {errors}"

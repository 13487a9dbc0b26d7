"""What several commands share: common options, addresses and TLS, failing with one line, progress bars, JSON."""

import ssl
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, NoReturn

import typer
from msgspec import structs

from trioquorum.client.four_letter import unverified_tls_context
from trioquorum.errors import ConfigError, LinkClosed, StorageError
from trioquorum.monitor.status import Target
from trioquorum.process.lifecycle import Exit, explain, print_error
from trioquorum.process.printable import json_line
from trioquorum.transport import Address

DEFAULT_CLIENT_PORT: Final = 2181
BASE_PORT: Final = 2181
"""The first client port of a whole ensemble on this machine."""

PROGRESS_BYTES_MIN: Final = 4 << 20
"""Less is read before anybody would look at a bar."""


class LogLevel(StrEnum):
    """How loud the log is."""

    TRACE = "trace"
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


def zxid(text: str) -> int:
    """``0x100000001``, or decimal."""
    try:
        return int(text, 0)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a zxid or id; write it like 0x100000001") from None


def counted(number: int, thing: str) -> str:
    """``1 znode``, ``2 znodes``."""
    return f"{number} {thing}{'' if number == 1 else 's'}"


def client_address(text: str) -> Address:
    """``host``, ``host:port``, ``[ipv6]:port`` as ZooKeeper's clients write it, or a whole address.

    Raises:
        ConfigError: it is not that.
    """
    if "://" in text:
        return Address.parse(text)
    has_port = ":" in text.rpartition("]")[2]
    return Address.parse(f"tcp://{text}" if has_port else f"tcp://{text}:{DEFAULT_CLIENT_PORT}")


def hosts_of(text: str, *, tls: bool = False) -> list[Target]:
    """Hosts as ``client_address`` reads them, with commas between; with ``tls`` their ports speak it.

    Raises:
        ConfigError: it is not that.
    """
    found = [client_address(host.strip()) for host in text.split(",")]
    return [Target(client=structs.replace(each, scheme="tls") if tls else each) for each in found]


LogDir = Annotated[Path | None, typer.Option(help="Where the logs are, if elsewhere.")]
ServersAuthority = Annotated[
    Path | None, typer.Option("--tls-authority", help="Use TLS, and trust only servers signed by this authority.")
]
ClientCertificate = Annotated[
    Path | None, typer.Option("--tls-certificate", help="Use TLS with this certificate; its key is in the same file.")
]


def tls_by(authority: Path | None, certificate: Path | None, *, any_server: bool = False) -> ssl.SSLContext | None:
    """TLS as the options ``--tls-authority`` and ``--tls-certificate`` want it; None without them.

    With ``any_server`` servers need no certificate that is trusted, unless an authority is named.

    Raises:
        OSError: a file cannot be used.
    """
    if authority is None and certificate is None:
        return None
    for file in filter(None, (authority, certificate)):
        file.open("rb").close()  # The errors of OpenSSL name no file.
    any_server = any_server and authority is None
    context = unverified_tls_context() if any_server else ssl.create_default_context(cafile=authority)
    if certificate is not None:
        context.load_cert_chain(certificate)
    return context


def fail(error: BaseException, *, json: bool = False) -> NoReturn:
    """End the process with one line that says why, in the log if that is ``json``, and the exit code for it."""
    if not json:
        raise typer.Exit(print_error(error))
    from trioquorum.process.log import log_line as log

    code, line = explain(error)
    log("error", line, **({"traceback": traceback.format_exception(error)} if code is Exit.UNEXPECTED else {}))
    raise typer.Exit(code)


@contextmanager
def failing() -> Iterator[None]:
    """One line and an exit code instead of a traceback."""
    try:
        yield
    except BrokenPipeError:
        raise  # ``head`` has seen enough: Typer ends without a word
    except LinkClosed as error:
        typer.echo(f"trioquorum: {error}", err=True)
        raise typer.Exit(Exit.UNEXPECTED) from None
    except (ConfigError, StorageError, OSError) as error:
        code, line = explain(error)
        typer.echo(f"trioquorum: {line}", err=True)
        raise typer.Exit(code) from None


@contextmanager
def progress(
    what: str, files: Iterable[Path] = (), *, total_bytes: int = 0, printing: bool = False
) -> Iterator[Callable[[int], object]]:
    """A bar over the bytes of large files and ``total_bytes`` more, on a terminal's standard error only.

    There is none where the work is ``printing`` on the same terminal.
    """
    total = total_bytes + sum(file.stat().st_size for file in files)
    if total < PROGRESS_BYTES_MIN or not sys.stderr.isatty() or (printing and sys.stdout.isatty()):
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import Progress

    with Progress(console=Console(stderr=True)) as bar:
        yield partial(bar.advance, bar.add_task(what, total=total))


@contextmanager
def counting(what: str) -> Iterator[Callable[[int], object]]:
    """The bytes so far, of work whose end nobody knows; on a terminal's standard error only."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import DownloadColumn, Progress, SpinnerColumn, TextColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}"), DownloadColumn())
    with Progress(*columns, console=Console(stderr=True)) as bar:
        yield partial(bar.advance, bar.add_task(what, total=None))


def print_json(value: Any) -> None:
    """One JSON object on a line of its own."""
    typer.echo(json_line(value))

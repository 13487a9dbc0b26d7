"""Loads PEM files completely, or refuses them with the cause.

OpenSSL takes a block for a comment unless its BEGIN line starts in the first column, and reports no error. A skipped CA
locks its clients out, and a skipped revocation list lets revoked ones in. So the blocks that a person sees in the file
are counted, and compared with the number that OpenSSL has loaded. A block without any intact marker line is found by
its base64 text.
"""

import re
import ssl
from binascii import a2b_base64
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from trioquorum.errors import ConfigError

# A block whose BEGIN line is commented out is meant to be skipped.
_BLOCK: Final = re.compile(rb"^[ \t]*#[^\r\n]*|-----BEGIN ([^-\r\n]*)-----([^-]*)", re.MULTILINE)
_END: Final = re.compile(rb"^[ \t]*#[^\r\n]*|(-----END )", re.MULTILINE)
_UNMARKED_TEXT: Final = re.compile(
    rb"""
    (?: -----BEGIN[ ](?:[^-\r\n]*[ ])?(?:CERTIFICATE|CRL|PKCS7|CMS|KEY|PARAMETERS|REQUEST)-----  # an intact block,
      | ^[ \t]*\#[^\r\n]*?-----BEGIN[ ][^-\r\n]*-----                                            # or a disabled one,
    ) (?:[^-]++|-(?!----))*+                                                                       # up to its END line
    | ^[ \t]*\#[^\r\n]*                                                                           # a comment
    | (?<![A-Za-z0-9+/])(MI[E-P][A-Za-z0-9+/]{37})                                                # DER in base64
    """,
    re.MULTILINE | re.VERBOSE,
)
_KINDS: Final = {b"CERTIFICATE": "x509", b"CRL": "crl", b"PKCS7": "x509", b"CMS": "x509"}
"""The last word of a block's label, and the key of ``cert_store_stats`` that must count the block."""

_PKCS12_START: Final = re.compile(rb"\x30(?:[\x00-\x80]|\x81.|\x82..|\x83...|\x84....)\x02\x01\x03", re.DOTALL)
_FAULTS: Final = {
    rb"----------BEGIN ": "two PEM blocks share a line; add a newline before -----BEGIN",
    rb"-----\r[^\r\n]": "its lines end with CR alone; convert the line ends to LF",
    rb"(?m)^[ \t]+-----BEGIN ": "line {line} has white space before -----BEGIN; remove it",
    rb"(?s)(?<=.)\xef\xbb\xbf": "line {line} has a byte-order mark; remove it",
    rb"(?m)^(?![ \t]*#|\xef\xbb\xbf-).+?-----BEGIN ": "line {line} has text before -----BEGIN; remove it",
    rb"-----BEGIN (?:PKCS7|CMS)": "line {line} begins a PKCS #7 bundle; convert it with `openssl pkcs7 -print_certs`",
}
"""The mistakes that OpenSSL's errors do not name, by their patterns."""


def iter_blocks(pem: bytes) -> Iterator[tuple[bytes, memoryview]]:
    """Yield the label and the base64 text of each block. A revocation list can be large, so it is not copied."""
    view = memoryview(pem)
    return ((block[1], view[block.start(2) : block.end(2)]) for block in _BLOCK.finditer(pem) if block[1] is not None)


def require_pem_encoding(file: str | Path, data: bytes) -> None:
    """Raise ``ConfigError`` if ``data``, which is from ``file``, has UTF-16 or DER. A key store is accepted."""
    if "-----BEGIN ".encode("utf-16-le")[:-1] in data:
        raise ConfigError(f"{file}: cannot be used: it has UTF-16 text; save all of it as ASCII or UTF-8")
    if b"-----BEGIN " in data:
        if b"\0" in data:
            raise ConfigError(
                f"{file}: cannot be used: it has binary data, such as DER or a key store, beside PEM; use only PEM"
            )
    elif data.startswith(b"\x30") and b"\0" in data and not _PKCS12_START.match(data):
        raise ConfigError(
            f"{file}: cannot be used: it is DER, not PEM; convert it with `openssl x509 -inform DER`, or with "
            "`openssl pkey` or `openssl crl` for a key or a revocation list"
        )


def report_known_fault(file: str | Path, data: bytes) -> None:
    """Raise ``ConfigError`` if ``data``, which OpenSSL has not loaded from ``file``, has a well-known mistake."""
    require_pem_encoding(file, data)
    for pattern, cause in _FAULTS.items():
        if found := re.search(pattern, data):
            raise ConfigError(f"{file}: cannot be used: {cause.format(line=data.count(b'\n', 0, found.start()) + 1)}")
    if line := _find_unmarked_block(data):
        raise ConfigError(
            f"{file}: cannot be used: OpenSSL skips one of its PEM blocks, whose text begins in line {line}; correct "
            "its BEGIN and END lines, which need five plain hyphens on each side"
        )


def _find_unmarked_block(data: bytes) -> int:
    """Return the number of the first line with base64 text of DER that follows no intact BEGIN line, or else 0."""
    found = next((each for each in _UNMARKED_TEXT.finditer(data) if each[1] is not None), None)
    return 0 if found is None else data.count(b"\n", 0, found.start()) + 1


def load_trust_file(context: ssl.SSLContext, file: str | Path) -> None:
    """Load every certificate and revocation list of the PEM ``file`` into ``context``, which has none yet.

    Raises:
        ConfigError: a block was skipped, or the file has a well-known mistake.
        OSError: the file is unreadable; ``ssl.SSLError`` if OpenSSL rejects it for another reason.
    """
    if not Path(file).is_file():  # A pipe can be read only once.
        context.load_verify_locations(file)
        return
    data = Path(file).read_bytes()
    require_pem_encoding(file, data)
    try:
        context.load_verify_locations(file)
    except ssl.SSLError:
        report_known_fault(file, data)
        raise
    blocks, loaded = list(iter_blocks(data)), context.cert_store_stats()
    end_lines = sum(end[1] is not None for end in _END.finditer(data))
    has_all_begins = len(blocks) >= end_lines and not _find_unmarked_block(data)
    if not has_all_begins or any(loaded[kind] < count for kind, count in _count_distinct(blocks).items()):
        report_known_fault(file, data)
        raise ConfigError(f"{file}: cannot be used: OpenSSL skips one of its PEM blocks; check their BEGIN lines")


def require_whole_chain(file: str | Path) -> None:
    """Raise ``ConfigError`` if OpenSSL skips a certificate in ``file``, from which it has just loaded a chain.

    A context does not show its chain. So the file is loaded again as a trust file, which OpenSSL reads alike.
    """
    with suppress(ssl.SSLError):  # The chain was loaded, so only a key can have caused this error.
        load_trust_file(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), file)


def _count_distinct(blocks: list[tuple[bytes, memoryview]]) -> dict[str, int]:
    """Count the certificates and the revocation lists. Like OpenSSL's store, it counts duplicates once."""
    found: dict[str, set[bytes]] = {kind: set() for kind in _KINDS.values()}
    for label, text in blocks:
        if kind := _KINDS.get(label.rpartition(b" ")[2]):
            try:
                found[kind].add(sha256(_strip_trust_settings(a2b_base64(text))).digest())
            except ValueError:
                found[kind].add(bytes(text))
    return {kind: len(each) for kind, each in found.items()}


def _strip_trust_settings(der: bytes) -> bytes:
    """Return the first DER element. In a TRUSTED CERTIFICATE, a second one follows the certificate."""
    size_bytes = int.from_bytes(der[1:2]) - 0x80
    return der[: 2 + size_bytes + int.from_bytes(der[2 : 2 + size_bytes])] if size_bytes > 0 else der

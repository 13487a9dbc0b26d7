"""The findings about a running server's certificates, as ``conf`` reports them to ``status``, and as metrics."""

import re
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from trioquorum.server.metrics.refusals import format_labels


class TrustExpiry(NamedTuple):
    """The validity period, in Unix seconds, of a CA or revocation list that handshakes need."""

    file: str
    kind: str
    subject: str
    begins: int
    ends: int


class CertificateReport(msgspec.Struct):
    """The result of a server's last inspection of its certificates."""

    failures: dict[str, float] = {}
    """The reasons why the next handshake would fail, each with the monotonic time at which it was found."""
    warnings: list[str] = []
    expiries: list[TrustExpiry] = []
    reload_errors: int = 0
    """The number of distinct errors with which changed files currently fail to load."""

    def format_lines(self, ms_since: Callable[[float], int]) -> list[str]:
        """Return the lines for ``conf``. A failure begins with its age in milliseconds."""
        lines = [f"certificateFailure={ms_since(since)} {text}" for text, since in self.failures.items()]
        return lines + [f"certificateWarning={text}" for text in self.warnings]

    def collect_metrics(self) -> dict[str, int]:
        """Return the Prometheus samples. Among CAs or lists with equal labels, the first to expire is exported."""
        series = {
            format_labels({"file": each.file, "kind": each.kind, "subject": each.subject}): each
            for each in sorted(self.expiries, key=lambda each: -each.ends)
        }
        return {
            "trioquorum_certificate_problems": len(self.failures),
            "trioquorum_certificate_reload_errors": self.reload_errors,
            **{f"trioquorum_trust_expires_seconds{{{labels}}}": it.ends for labels, it in series.items()},
            **{f"trioquorum_trust_lifetime_seconds{{{labels}}}": it.ends - it.begins for labels, it in series.items()},
        }


def parse_failures(conf: str) -> dict[str, int]:
    """Return the certificate failures in ``conf`` output, each with its age in milliseconds."""
    return {text: int(age) for age, text in re.findall(r"(?m)^certificateFailure=(\d{1,18}) (.*)", conf)}


def parse_warnings(conf: str) -> list[str]:
    """Return the certificate warnings in ``conf`` output."""
    return re.findall(r"(?m)^certificateWarning=(.*)", conf)

"""TLS settings for the Java key stores in ``stores``."""

from pathlib import Path

from trioquorum.config.security import TlsSettings

STORES = Path(__file__).parent / "stores"


def settings(kind: str, **changes: str) -> TlsSettings:
    files = {"key_file": str(STORES / f"key.{kind}"), "trust_file": str(STORES / f"trust.{kind}")}
    return TlsSettings(**{**files, "key_password": "secret", "trust_password": "secret", **changes})

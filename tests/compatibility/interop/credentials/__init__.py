"""Follows every procedure of ``ops/docs/credentials.md`` on three servers, while clients write and hold locks."""

"""Tools that read a data directory without a server: dump, verify, compare, truncate and replay its files."""

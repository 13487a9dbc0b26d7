"""Tools that read a data directory without a server: dump, verify, compare and truncate its files."""

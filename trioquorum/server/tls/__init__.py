"""TLS for client and peer connections: contexts, key stores, and the checks of certificates."""

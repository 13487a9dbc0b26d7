"""TLS for client and peer connections: contexts, key stores, handshakes and sessions."""

"""Other projects' clients in every set-up that the manual describes.

The set-ups are TCP, WebSocket, TLS, passwords, Kerberos, ``cluster()``, an added member and a migration. The container
campaign adds the Compose file, and the plain and the secured chart from another namespace. The Go client has no SASL,
and the C client cannot combine it with TLS, so they are omitted where that is required.
"""

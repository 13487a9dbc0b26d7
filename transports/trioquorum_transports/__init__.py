"""The transports that ship with trioquorum: TCP, WebSocket and in-memory."""

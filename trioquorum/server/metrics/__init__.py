"""A server's metrics: their ``catalog``, the ``collector`` that derives them from events, and active ``refusals``."""

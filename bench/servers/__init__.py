"""The compared systems: how each one is configured, started and queried."""

"""Process-level infrastructure: startup, logging, clocks, signals and exit codes."""

"""The Trio drivers of the quorum protocol: a peer's task tree and its roles."""

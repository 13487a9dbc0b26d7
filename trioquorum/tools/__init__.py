"""Tools for operators, which the command line runs: backups, local ensembles, locks, monitoring and migration."""

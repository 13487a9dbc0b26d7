"""Tools for operators, which the command line runs: backups, local ensembles, monitoring and migration."""

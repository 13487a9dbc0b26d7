"""The process of a server or a command: signals, exit codes, logging and memory."""

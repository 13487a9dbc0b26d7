#!/bin/sh
# "zkServer.sh status", for health checks written for ZooKeeper's image: prints the mode, or exits with 1 if not serving.
# The entry point handles "zkServer.sh start-foreground".
set -eu

if [ "${1:-}" != status ]; then
    echo "zkServer.sh: only status is here; use trioquorum" >&2
    exit 2
fi
config=${2:-${ZOO_CONF_DIR:-/conf}/zoo.cfg}
[ -f "$config" ] || config=${ZOO_DATA_DIR:-/data}/zoo.cfg
id=$(cat "${ZOO_DATA_DIR:-/data}/myid" 2>/dev/null || echo 1)
port=$(sed -n "s/^clientPort *= *//p; s/^server[.]$id *=.*;\\(.*:\\)\\{0,1\\}\\([0-9]*\\)$/\\2/p" "$config" | tail -n 1)
exec python -c '
import socket, sys

try:
    with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 5) as link:
        link.sendall(b"srvr")
        answer = b"".join(iter(lambda: link.recv(4096), b"")).decode()
except OSError:
    answer = ""
modes = [line for line in answer.splitlines() if line.startswith("Mode: ")]
sys.exit(print(*modes) if modes else "Error contacting service. It is probably not running.")
' "${port:-2181}"

#!/bin/sh
# The two commands of ZooKeeper's script that manifests for its image use. Each may be followed by the path of a zoo.cfg.
#   zkServer.sh start-foreground  runs the server as the entry point does, but as the calling user
#   zkServer.sh status            prints the mode, or exits with 1 if the server is not serving
# status fails if the only port is a TLS port that requires client certificates. Request /ready on the admin port then.
#
# A script that was written for ZooKeeper's image cannot use these parts of that image:
# - Java, zkCli.sh and ZooKeeper's other scripts. Use trioquorum's commands instead.
# - The other commands of zkServer.sh, and its option --config.
# - gosu, wget and gpg.
# - The installation directory, the sample files in /conf, and the volume /logs. The server logs to standard error.
# - Default values in the environment, except for ZOO_DATA_DIR, ZOO_DATA_LOG_DIR and ZOO_CONF_DIR.
# - A generated /conf/zoo.cfg to append to. Use ZOO_CFG_EXTRA instead.
set -eu

if [ "${1:-}" = start-foreground ]; then
    # Ignoring ZooKeeper's variables for the file's location could start a standalone server instead of a member.
    [ -z "${ZOOCFGDIR:-}" ] || ZOO_CONF_DIR=$ZOOCFGDIR
    set -- zkServer.sh start-foreground "${2:-${ZOOCFG:-}}"
    . /entrypoint # It ends with exit.
fi
if [ "${1:-}" != status ]; then
    echo "zkServer.sh: only start-foreground and status are supported; use trioquorum for other commands" >&2
    exit 2
fi
config=${2:-${ZOO_CONF_DIR:-/conf}/zoo.cfg}
[ -f "$config" ] || config=${ZOO_DATA_DIR:-/data}/zoo.cfg
# This runs as a health check, so it does not spend time on importing trioquorum.
exec python -P -c '
import os, re, socket, sys


def read(path):
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def read_settings(path):
    return dict(re.findall(r"(?m)^[ \t]*([\w.]+)[ \t]*[=: ][ \t]*(.*?)[ \t]*$", read(path)))


def find_client_port(settings):
    """Return the host and port of the plain client port, or else of the TLS port, and whether it is the TLS port."""
    my_id = read(os.path.join(settings.get("dataDir", sys.argv[2]), "myid")).strip() or "1"
    listed = settings.get("server." + my_id, "").split(";")[1:] + ["", ""]
    for address, key in zip(listed, ("clientPort", "secureClientPort")):
        host, _, port = address.strip().rpartition("/")[2].rpartition(":")
        host, port = host.strip("[]") or settings.get(key + "Address", ""), port or settings.get(key)
        if port and port != "0":
            return "127.0.0.1" if host in ("", "0.0.0.0", "::") else host, int(port), key != "clientPort"
    return "127.0.0.1", 2181, False


def query(host, port, is_tls):
    link = socket.create_connection((host, port), 5)
    try:
        if is_tls:
            import ssl

            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            link = context.wrap_socket(link)
        link.sendall(b"srvr")
        return b"".join(iter(lambda: link.recv(4096), b"")).decode()
    except OSError:
        return ""


settings = read_settings(sys.argv[1])
settings |= read_settings(settings.get("dynamicConfigFile", ""))
error = "Error contacting service. It is probably not running."
try:
    host, port, is_tls = find_client_port(settings)
    answer = query(host, port, is_tls)
except (OSError, ValueError):
    sys.exit(error)
if is_tls and not answer:
    sys.exit("The TLS port does not respond. If it requires a client certificate, use /ready of the admin port.")
modes = ["Mode: leader"] if "\nleadsWithoutClients=" in answer else re.findall(r"(?m)^Mode: .*", answer)
sys.exit(print(*modes) if modes else error)
' "$config" "${ZOO_DATA_DIR:-/data}"

"""The ways in which a server's own host name can resolve, and a machine that plays them."""

import socket
from itertools import chain
from typing import NamedTuple
from unittest.mock import AsyncMock, Mock

import trio

from trioquorum.transport import Address

PRIVATE, SECONDARY, PUBLIC, BRIDGE = "10.0.0.1", "10.0.1.1", "203.0.113.1", "172.17.0.1"
LINK_LOCAL, DEBIAN, FOREIGN = "fe80::1", "127.0.1.1", "192.0.2.1"
MEMBERS = {"zoo2": ["10.0.0.2"], "zoo3": ["10.0.0.3"]}
DNS_TIMEOUT_S = 10


class Situation(NamedTuple):
    """The addresses of the own name at the start and ``later``, and the answers for the other ``members`` then.

    The port also listens on ``always``, and on ``leaderless`` only if the peer lacks a leader. Such a peer reports
    ``withheld``. The machine has all addresses except ``absent``.
    """

    start: list
    later: list
    members: dict = MEMBERS
    always: tuple = ()
    leaderless: tuple = ()
    withheld: tuple = ()
    absent: tuple = (FOREIGN,)


def withholds(start, gained, members):
    return Situation([start], [start, gained], members, withheld=(gained,))


OUTAGE = dict.fromkeys(MEMBERS, ())
BY_IP = {ip: [ip] for ip in chain(*MEMBERS.values())}
SITUATIONS = {
    "start before DHCP": Situation([LINK_LOCAL], [PRIVATE, LINK_LOCAL], leaderless=(PRIVATE,)),
    "start before the VPN": Situation([PUBLIC], [PUBLIC, PRIVATE], leaderless=(PRIVATE,)),
    "start before DHCP, members listed by IP": withholds(LINK_LOCAL, PRIVATE, BY_IP),
    "start before DHCP, one member's name is gone": Situation(
        [LINK_LOCAL], [PRIVATE, LINK_LOCAL], MEMBERS | {"zoo2": []}, leaderless=(PRIVATE,)
    ),
    "secondary address": Situation([PRIVATE], [PRIVATE, SECONDARY], leaderless=(SECONDARY,)),
    "nss-myhostname always answers, and a bridge appears": Situation(
        [PRIVATE], [PRIVATE, BRIDGE], leaderless=(BRIDGE,)
    ),
    "later DNS outage": withholds(PRIVATE, PUBLIC, OUTAGE),
    "later DNS outage, members listed by IP": withholds(PRIVATE, PUBLIC, BY_IP),
    "later DNS outage, a member on this host": withholds(PRIVATE, PUBLIC, OUTAGE | {"zoo1": [PRIVATE, PUBLIC]}),
    "later DNS outage, a member under an alias": withholds(PRIVATE, PUBLIC, OUTAGE | {"ZOO1.": [PRIVATE, PUBLIC]}),
    "later DNS outage, a member on localhost": withholds(PRIVATE, PUBLIC, OUTAGE | {"localhost": ["127.0.0.1"]}),
    "start during a DNS outage": Situation([PRIVATE, PUBLIC], [PRIVATE]),
    "moved name": Situation([PRIVATE], [SECONDARY], OUTAGE, always=(SECONDARY,)),
    "name that has lost one of two addresses": Situation([PRIVATE, BRIDGE], [PRIVATE, SECONDARY], always=(SECONDARY,)),
    "gained link-local address": Situation([PRIVATE], [PRIVATE, LINK_LOCAL], leaderless=(LINK_LOCAL,)),
    "gained address of another machine": Situation([PRIVATE], [PRIVATE, FOREIGN]),
    "Debian's loopback entry": Situation([DEBIAN], [DEBIAN]),
    "pod with a new IP": Situation([PRIVATE], [PRIVATE, SECONDARY], always=(SECONDARY,), absent=(PRIVATE,)),
}


class Machine:
    """The resolver and the listeners of zoo1. A name without ``answers`` fails, and one in ``slow`` takes long."""

    def __init__(self, own):
        self.answers, self.slow, self.opened = {"zoo1": own, **MEMBERS}, set(), set(own)
        self.added = {}

    async def getaddrinfo(self, host, port, *_):
        name = host.decode()
        ips = self.answers.get(name)
        await trio.sleep(DNS_TIMEOUT_S if name in self.slow else 0.001)
        if not ips:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        places = [(socket.AF_INET6, (ip, port, 0, 7)) if ":" in ip else (socket.AF_INET, (ip, port)) for ip in ips]
        return [(family, socket.SOCK_STREAM, 0, "", place) for family, place in places]

    async def listen(self, address):
        await trio.lowlevel.checkpoint()
        ip, _, interface = address.host.partition("%")
        assert bool(interface) == (ip == LINK_LOCAL)
        self.opened.add(ip)
        self.added[ip] = new_listener(ip)
        return self.added[ip]


def new_listener(*ips):
    return Mock(places=[Address("tcp", ip, 3888) for ip in ips], aclose=AsyncMock())

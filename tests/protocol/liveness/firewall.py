"""An in-memory network that blocks or delays new connections."""

import trio

from trioquorum.errors import ConnectFailed
from trioquorum_transports.memory import MemoryNetwork

LATENCY_S = 0.0005


class Firewall(MemoryNetwork):
    """``rules`` maps a dialling node, a host and a port to "drop", "refuse" or a delay in seconds.

    ``dialled`` collects the same keys for every connection attempt.
    """

    def __init__(self):
        super().__init__()
        self.rules, self.dialled = {}, set()

    async def dial(self, node, address, *args, **options):
        key = node, address.host, address.port
        self.dialled.add(key)
        match self.rules.get(key):
            case "drop":
                await trio.sleep_forever()
            case "refuse":
                await trio.sleep(2 * LATENCY_S)
                raise ConnectFailed(f"{address}: connection refused")
            case float(delay_s) | int(delay_s):
                await trio.sleep(delay_s)
        return await super().dial(node, address, *args, **options)

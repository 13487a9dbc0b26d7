"""The fault injectors, one function for each kind in ``trioquorum.simulator.plan.KINDS``."""

from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import Final

from trioquorum.simulator.faults import connections, disks, links, lists, network, processes
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.simulator.plan import Fault

INJECTORS: Final[Mapping[str, Callable[[Nemesis, Fault], Awaitable[None]]]] = MappingProxyType(
    {
        "cut": network.cut,
        "one_way": network.one_way,
        "partition": network.partition,
        "slow_link": network.slow_link,
        "slow_way": network.slow_way,
        "narrow_link": network.narrow_link,
        "break_links": network.break_links,
        "dead_links": network.dead_links,
        "torn_link": network.torn_link,
        "silence": network.silence,
        "slow_reader": network.slow_reader,
        "half_sick": network.half_sick,
        "far_peer": network.far_peer,
        "far_clients": network.far_clients,
        "cut_client": network.cut_client,
        "torn_events": network.torn_events,
        "blocked_port": links.blocked_port,
        "mtu_black_hole": links.mtu_black_hole,
        "changed_byte": links.changed_byte,
        "failed_winner": links.failed_winner,
        "slow_disk": disks.slow_disk,
        "hung_disk": disks.hung_disk,
        "failed_flush": disks.failed_flush,
        "full_disk": disks.full_disk,
        "flipped_bit": disks.flipped_bit,
        "lost_file": disks.lost_file,
        "void_promise": disks.void_promise,
        "crash": processes.crash,
        "crash_all": processes.crash_all,
        "crash_at": processes.crash_at,
        "stop": processes.stop,
        "pause": processes.pause,
        "clock_jump": processes.clock_jump,
        "overtaken": processes.overtaken,
        "vanish": processes.vanish,
        "hand_over": processes.hand_over,
        "stand_still": processes.stand_still,
        "in_turns": processes.in_turns,
        "new_list": lists.new_list,
        "empty_disk": lists.empty_disk,
        "at_moment": processes.at_moment,
        "abandon": connections.abandon,
        "interrupt": connections.interrupt,
    }
)
"""Maps each fault kind to the function that injects it."""

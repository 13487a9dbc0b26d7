"""Sessions that continue in another process while a write of the previous one is still on its way.

The new process numbers its requests from 1 again. So the transaction of the old write has the session and the xid of
the new one, and a server that matches by those alone sends the wrong answer. ZooKeeper does, and its
leader does not say which transactions came before a session was back. So with peers that pass for Java the xids go on.
"""

from functools import partial
from typing import ClassVar, Final, Protocol, cast

import trio

from trioquorum.client import Client, State
from trioquorum.errors import RequestFailed
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext

BASE: Final = "/resuming"
BREAK_S_MAX: Final = 0.002
"""The connection breaks at most this long after the write was sent: mostly before it is committed."""

BACK_S_MAX: Final = 10.0
REST: Final = 4
"""Pauses between two steps, besides the usual one."""


class ResumingContext(WorkloadContext, Protocol):
    """What this workload needs besides."""

    @property
    def has_java(self) -> bool:
        """Whether some peers pass for ZooKeeper's."""


class Resuming(Workload):
    """Each write creates a znode with a name of its own, and the answer must have that name."""

    name = "resuming"
    paths: ClassVar[tuple[str, ...]] = (BASE,)

    async def _client(self, name: str) -> None:
        await self.work(name, partial(self._resume_twice, name))

    async def _resume_twice(self, name: str, client: Client) -> None:
        """After the first break the xids start at 1, so the second and the third write have the same one."""
        await trio.lowlevel.checkpoint()
        for _ in range(2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, client)
                await trio.sleep(self.rng.uniform(0.0, BREAK_S_MAX))
                await self._resume(name, client)
        await self._write(client)
        await self.pause(REST)

    async def _resume(self, name: str, client: Client) -> None:
        """Break the connection, and wait for the next one."""
        back = trio.Event()

        def changed(state: State) -> None:
            if state is not State.CONNECTING:
                back.set()

        await trio.lowlevel.checkpoint()
        if client.state is State.CONNECTED:
            self.context.history.latest(name).resumes_elsewhere = not cast(ResumingContext, self.context).has_java
            with client.listen(changed), trio.move_on_after(BACK_S_MAX):
                self.context.disconnect(name)
                await back.wait()

    async def _write(self, client: Client) -> None:
        path = f"{BASE}/{self.unique().decode()}"
        try:
            made = await client.create(path, ephemeral=True)
        except RequestFailed:
            await trio.lowlevel.checkpoint()  # The checkers judge whether that was right.
        else:
            invariant(made == path, "an answer belongs to its request", session=client.session, asked=path, made=made)

    def check(self, truth: CommittedHistory) -> None:
        """What holds for every history is enough."""

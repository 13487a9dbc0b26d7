"""Interrupts a server at a chosen step, such as its nth disk operation."""

from trioquorum.server.storage.memory_disk import MemoryDisk


class Countdown:
    """Calls ``action`` at the given step."""

    def __init__(self, steps, action):
        self.left = steps
        self._action = action

    def step(self):
        self.left -= 1
        if self.left == 0:
            self._action()


class CountingDisk(MemoryDisk):
    countdown = None

    async def flush(self, name, size):
        if self.countdown is not None:
            self.countdown.step()
        await super().flush(name, size)

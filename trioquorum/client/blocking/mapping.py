"""The iterator of the blocking client's ``map``. ``client/mapping.py`` describes how it works."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Self

from trioquorum.client.blocking.threads import ClientThread
from trioquorum.client.mapping import Arguments, MapProgress


class MapResults[T](MapProgress[T]):
    """The iterator that ``Client.map`` returns."""

    def __init__(
        self,
        call: Callable[..., Awaitable[T]],
        items: Iterator[Arguments],
        inputs: Iterable[object],
        thread: ClientThread,
    ) -> None:
        super().__init__(call, items, inputs, thread.client.shared_session.lease)
        self._thread = thread

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if self._needs_batch():
            try:
                if batch := self._read_batch():
                    self._thread.run(partial(self._run_batch, batch))
            except BaseException as error:
                self._add_note(error)
                raise
            self._is_stopped = False
        return self._take_result(StopIteration)

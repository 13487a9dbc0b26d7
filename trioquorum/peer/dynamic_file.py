"""Keeps ZooKeeper's dynamic configuration file in sync with the committed membership (quorum-protocol §19)."""

from collections.abc import Iterator
from contextlib import contextmanager

from trioquorum.config import ServerConfig
from trioquorum.events import DynamicFileNotWritten, Event, Events, MembershipChanged
from trioquorum.peer.members import Members


@contextmanager
def updating_dynamic_file(config: ServerConfig, members: Members, events: Events) -> Iterator[None]:
    """Within this block, rewrite the ``dynamicConfigFile`` of a ``zoo.cfg`` after every reconfiguration.

    The data directory holds the authoritative membership, so a failed write is only a warning.
    """
    if config.dynamic_file is None or not config.reconfig_enabled:
        yield
        return
    from trioquorum.config.zookeeper.zoo_cfg import DynamicFile

    file = DynamicFile(*config.dynamic_file)

    def on_event(event: Event) -> None:
        if isinstance(event, MembershipChanged):
            try:
                file.write(members.committed)
            except OSError as error:
                events.emit(DynamicFileNotWritten(file=str(error.filename), reason=error.strerror or str(error)))

    unsubscribe = events.subscribe(on_event, traces=False)
    try:
        yield
    finally:
        unsubscribe()

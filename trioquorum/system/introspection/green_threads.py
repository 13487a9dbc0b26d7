"""Detects processes without real threads, in which Trio cannot run: gevent, eventlet, and some uWSGI set-ups."""

import sys


def refuse_green_threads(feature: str) -> None:
    """Raise RuntimeError if gevent or eventlet has patched the standard library; ``feature`` is named in it."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and any(map(gevent.is_module_patched, ("select", "socket", "threading"))):
        library = "gevent"
    elif eventlet is not None and any(map(eventlet.is_monkey_patched, ("select", "socket", "thread"))):
        library = "eventlet"
    else:
        return
    raise RuntimeError(
        f"{feature} of trioquorum does not work after {library}'s monkey patching, because it runs Trio in a real "
        f"thread. Use sync or threaded workers, or connect to a separate server with kazoo and its {library} handler."
    )


def refuse_uwsgi_without_threads(feature: str) -> None:
    """Raise RuntimeError if uWSGI runs threads only during requests, so that a session would expire between them."""
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        raise RuntimeError(f"{feature} of trioquorum needs a background thread; run uWSGI with --enable-threads")

"""Starts threads, and knows the servers and libraries under which they do not work as usual."""

import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

from evenkeel import errors

_NAME_PREFIX = "evenkeel-"
_PARALLEL_MAX = 64
_GEVENT_THREADS_MAX = 10_000


def is_under_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def enlarge_gevent_pool() -> None:
    """Each call that waits occupies a thread of this pool, which has ten. It starts them only on demand."""
    if is_under_gevent():
        pool = sys.modules["gevent"].get_hub().threadpool
        pool.maxsize = max(pool.maxsize, _GEVENT_THREADS_MAX)


def is_uwsgi_master() -> bool:
    """Whether this process is going to fork without Python's hooks. A thread that runs then can hang the child."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and not uwsgi.worker_id() and not uwsgi.mule_id()


def _why_threads_hang() -> str | None:
    """Under gevent and eventlet a thread is a greenlet, and one that waits in grpcio stops all others."""
    if is_under_gevent() and "grpc.experimental.gevent" not in sys.modules:
        return "under gevent; call grpc.experimental.gevent.init_gevent() first"
    if (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        return "under eventlet, which grpcio does not support; use threads or gevent"
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        return "under uWSGI without threads; pass --enable-threads"
    return None


def need_threads(what: str) -> None:
    if problem := _why_threads_hang():
        raise errors.EvenkeelError(f"a {what} would hang {problem}")


def may_keep_threads() -> bool:
    """Whether threads may stay in grpcio between calls. Those of an interpreter that is finalizing no longer run."""
    return not (sys.is_finalizing() or is_uwsgi_master() or _why_threads_hang())


def spawn(name: str, target: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name=_NAME_PREFIX + name, daemon=True)
    thread.start()
    return thread


def run_into[T](outcome: Future[T], work: Callable[[], T]) -> None:
    """Passes the result of `work`, or its exception, to whoever reads `outcome`."""
    try:
        outcome.set_result(work())
    except Exception as error:  # noqa: BLE001  # the reader gets it
        outcome.set_exception(error)


def has_other_threads() -> bool:
    """Whether a thread of `spawn` is alive, apart from the caller's."""
    own = threading.current_thread()
    return any(thread is not own and thread.name.startswith(_NAME_PREFIX) for thread in threading.enumerate())


def in_parallel[Item](name: str, work: Callable[[Item], object], items: Sequence[Item]) -> None:
    """Returns when all have been worked on."""

    def run(first: int) -> None:
        for item in items[first::_PARALLEL_MAX]:
            work(item)

    threads = [spawn(name, run, first) for first in range(1, min(len(items), _PARALLEL_MAX))]
    run(0)
    for thread in threads:
        thread.join()

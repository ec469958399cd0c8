"""The wait for the state directory, which is a replica of the lasting channels like any peer.

Only these calls wait for it, and only until the scope is current (see `Loads`):

    call                          needs                              if the load fails
    `add_channel`, `del_channel`  a load after it has met the peers  `StorageError`
    `met`                         the same, in all scopes            `StorageError`
    `converged`                   a load before it compares          `StorageError`
    `watch_channels`              any load, for its first item       it goes on; the node warns

If the directory is a default one, all calls go on after a failed load.
"""

from collections.abc import Iterable
from math import inf

from crdtpubsub._protocol.delivery.dispatcher import Dispatcher
from crdtpubsub._protocol.waits.steps import Steps, yield_until


def directory_loaded(dispatcher: Dispatcher, scopes: Iterable[str], until: float = inf) -> Steps:
    """Wait until each scope has all that the directory has now, or is closed.

    Raises:
        StorageError: a load has failed.
        TimeoutError: a load has not ended in time.
    """
    requested = []
    for scope in scopes:
        lasting = dispatcher.engine.replication.scopes[scope].lasting
        if lasting.loads is not None and not lasting.loads.is_current:
            requested.append((lasting, lasting.loads, lasting.loads.request()))
    for lasting, loads, number in requested:
        while not (lasting.is_closed or loads.check(number)):
            if dispatcher.clock() >= until:
                raise TimeoutError(f"{loads.path} was not read in time")
            yield until


def first_load_tried(dispatcher: Dispatcher, scope: str) -> Steps:
    lasting = dispatcher.engine.replication.scopes[scope].lasting
    if (loads := lasting.loads) is not None:
        yield from yield_until(dispatcher.clock, inf, lambda: lasting.is_closed or loads.has_tried)

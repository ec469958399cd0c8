"""Where this node listens, and whom it dials for ever: both may change while it runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from time import monotonic

from crdtpubsub.config import Config
from crdtpubsub.discovery import Rendezvous, Seeds, resolve
from crdtpubsub.engine import effects as ef
from crdtpubsub.errors import BindError, ClosedError, ConfigError
from crdtpubsub.names import is_name
from crdtpubsub.native import thread
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.own_address import OwnAddress
from crdtpubsub.runtime.reports import LOGGED, log
from crdtpubsub.transport import CurveSecurity, Security
from crdtpubsub.transport.base import Transport
from crdtpubsub.transport.endpoints import (
    PortError,
    each_port,
    only_this_host,
    read_endpoint,
    with_port_of,
)
from crdtpubsub.transport.ipc import path_of
from crdtpubsub.transport.listening_key import choose_listening_key
from crdtpubsub.transport.options import is_interface
from crdtpubsub.transport.refusal import address_of

__all__ = ["Addresses"]

TRIES = 5
"""To listen in a directory that somebody deletes at the same time."""

CLOSING_S = 0.05
"""So often it is looked whether anybody still waits for the name to listen at."""


class Addresses:
    """Chosen when the node starts, in the thread that looks after it from then on."""

    def __init__(
        self,
        bind: str | None,
        advertise: str | None,
        seeds: tuple[str, ...],
        cluster: str,
        config: Config,
    ) -> None:
        self._bind = bind and _absolute(bind)
        self._listens = ""
        self._own: OwnAddress  # from `open` on
        self._advertise = advertise and _absolute(advertise)
        self._cluster = cluster
        self._interval_s = config.discovery_interval_s
        self._seeds = [_absolute(seed) for seed in seeds]
        self.seeds = Seeds(self._seeds)
        self._look_at = 0.0
        self._failed = 0
        self._hung = 0
        self._complained: set[str] = set()

    def choose_key(self, security: Security | None, closing: Callable[[], bool]) -> None:
        """Ask the others how they read the secret, if its text has two readings."""
        if not isinstance(security, CurveSecurity) or not security.meant:
            return
        seeds = Seeds(self._seeds)
        if self._bind is None:
            seeds.local = Rendezvous(self._cluster)
        seeds.resolve(self._interval_s, lambda: None)
        if self._seeds or seeds.look(monotonic()):
            choose_listening_key(security, lambda: seeds.look(monotonic()), closing)

    def open(self, transport: Transport, closing: Callable[[], bool]) -> str:
        """Listen; the endpoint that others dial.

        Raises:
            BindError: it cannot listen there.
            ClosedError: `closing` became true while its name was looked up.
            ConfigError: there is no place on this host that is this user's alone.
        """
        self.seeds.resolve(self._interval_s, transport.wake)
        if self._bind is None:
            self._listens = self._listen(transport)
        else:
            _check_port(self._bind)
            _look_up(self._bind, closing)
            self._listens = _absolute(_listen_at(self._bind, transport))  # of ipc://* it is not
            self._advertise = self._advertise and with_port_of(self._advertise, self._listens)
            if words := only_this_host(self._bind, self._listens, self._advertise):
                log.warning("%s", words)
        advertised = self._advertise or self._listens
        self._own = OwnAddress(self._bind or "", self._listens, advertised)
        return advertised

    @property
    def endpoint(self) -> str:
        """What others can dial. Another one than at the start if the machine has moved."""
        return self._own.endpoint

    def name_of(self, name: str) -> str:
        """Return `name`, with the port behind it unless this is the first of a range.

        Workers of one container have the same settings, and people should know them apart.
        """
        first = self._bind and next(each_port(self._bind))
        port = self._listens.rpartition(":")[2]
        if first is None or first == self._bind or first.endswith(f":{port}"):
            return name
        return f"{name}:{port}" if is_name(f"{name}:{port}") else name

    def _listen(self, transport: Transport) -> str:
        local = self.seeds.local = Rendezvous(self._cluster)
        for tries in range(TRIES):
            local.prepare()
            try:
                bound = transport.bind(local.endpoint)
            except BindError:  # the directory went between the two steps, for instance
                if tries == TRIES - 1:
                    raise
            else:
                local.clean_up()
                return bound
        raise AssertionError("not reached")

    def look(self, core: Core, now: float) -> tuple[str, ...] | None:
        """Now and then: are our files still there, and who else is? The seeds, if they changed."""
        if now >= self._look_at:
            self._look_at = now + self._interval_s
            self._restore(core)
            self._follow_address(core)
        elif not self.news:
            return None
        before = self.seeds.current
        seeds = self.seeds.look(now)
        if self.seeds.names is not None and (hung := self.seeds.names.hung) > self._hung:
            core.counters["lookups_hung"] += hung - self._hung
            self._hung = hung
        self._complain(core)
        return seeds if seeds != before else None

    @property
    def news(self) -> bool:
        """Whether a name was looked up."""
        return self.seeds.names is not None and self.seeds.names.news

    def _complain(self, core: Core) -> None:
        unresolved = self.seeds.unresolved()
        for seed in sorted(unresolved.keys() - self._complained):
            about = f"{seed} cannot be resolved: {unresolved[seed]}; this node keeps trying"
            core.notes.append(ef.Noted("unresolved", about, seed))
        self._complained = set(unresolved)

    def _follow_address(self, core: Core) -> None:
        with core.lock:
            peers = [peer.endpoint for peer in core.engine.peers()]
        before = self._own.endpoint
        if not self._own.look(core.transport, peers):
            return
        if self._own.lost:
            about = (
                f"this machine does not have the address of {before} any more, which this node "
                "advertises, so other nodes cannot connect to it; bind to tcp://0.0.0.0 or to a "
                "network interface, and a node follows such a change"
            )
            core.notes.append(ef.Noted("address_lost", about, before))
        elif self._own.endpoint != before:
            log.warning(
                "%s: the address of this machine has changed; this node now advertises %s instead "
                "of %s",
                core.name,
                self._own.endpoint,
                before,
            )

    def _restore(self, core: Core) -> None:
        try:
            if self.seeds.local is not None:
                self.seeds.local.prepare()
            if core.transport.restore(self._listens):
                log.warning("%s: %s was deleted, and is restored", core.name, self._listens)
        except (BindError, ConfigError) as error:
            self._failed += 1
            if self._failed in LOGGED:
                log.warning("%s: new nodes may not find this node: %s", core.name, error)

    def close(self) -> None:
        """It listens no more."""
        if self.seeds.local is not None:
            self.seeds.local.leave()


def _listen_at(bind: str, transport: Transport) -> str:
    """Listen at `bind`, or at the first port of a range that is free; return the endpoint."""
    failed: BindError | None = None
    for endpoint in each_port(bind):
        try:
            return transport.bind(endpoint)
        except BindError as error:
            failed = error
    assert failed is not None
    raise BindError(endpoint=bind, reason=failed.reason) from failed


def _absolute(endpoint: str) -> str:
    """The same wherever it is dialled: others have another working directory, and ours changes."""
    path = path_of(endpoint)
    return endpoint if path is None else f"ipc://{Path(path).absolute()}"


def _check_port(bind: str) -> None:
    try:
        read_endpoint(bind, "bind", listen=True)
    except PortError as error:
        raise BindError(endpoint=bind, reason=error.why) from None


def _look_up(bind: str, closing: Callable[[], bool]) -> None:
    """Wait for the name in `bind`, if it is one: what ZeroMQ looks up, nobody can call off."""
    host = bind.removeprefix("tcp://").rpartition(":")[0]
    if not bind.startswith("tcp://") or host == "*" or address_of(f"tcp://{host}:1") is not None:
        return
    if is_interface(bind):
        return
    why: list[str] = []

    def look() -> None:
        try:
            resolve(host)
        except (OSError, UnicodeError) as error:
            why.append(str(error))

    looking = thread(look, f"lookup-{host:.40}")
    looking.start()
    while looking.is_alive():
        if closing():
            raise ClosedError(f"the node was closed while it resolved the host name {host}")
        looking.join(CLOSING_S)
    if why:
        raise BindError(endpoint=bind, reason=why[0])

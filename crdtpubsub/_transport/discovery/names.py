"""Periodic resolution of host names in the background.

`getaddrinfo` can block for half a minute and cannot be cancelled. Each look-up therefore runs in
its own short-lived thread, so a slow name delays no other name and no link. ZeroMQ would resolve
names in its I/O thread, which all links share.

`Names` has two modes. The names of seeds are resolved again at every interval. The names in the
endpoints of peers are resolved *on demand*: after a success, only when the caller asks again. In
both modes, a failed look-up is repeated with a back-off.
"""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final

from crdtpubsub._util.concurrency.native import socket, thread

LOOKUPS_MAX: Final = 16
"""The most concurrent look-ups, not counting hung ones. Further names wait."""

THREADS_MAX: Final = 64
"""The most concurrent look-ups, including hung ones."""

HUNG_AFTER_S: Final = 5.0
"""A look-up counts as hung after this time: one resolver's timeout in resolv.conf(5)."""

FIRST_RETRY_S: Final = 0.25
"""The wait after a first failure, which then doubles. On a first deploy, a name has no address
until a replica is registered, and that takes only a moment."""

BACK_OFF_MAX: Final = 8
"""The longest wait after a failure, in intervals, for a name that is resolved on demand. Peers
choose those names, so they may never resolve here. A seed's name waits one interval at most."""


def resolve(host: str) -> tuple[str, ...]:
    """Return all addresses of `host`, with IPv6 addresses in brackets. Blocks.

    Raises:
        OSError: the name has no address, or no name server answers.
    """
    # As bytes: a str goes through the codec "idna", which raises UnicodeError for an empty label,
    # and LookupError where it cannot be imported (a frozen program, or one that has changed root).
    found = socket.getaddrinfo(host.encode(), None, type=socket.SOCK_STREAM)
    # The last item of each result is the socket address, which begins with the IP address.
    addresses = [str(address) for *_, (address, *_port_and_ipv6_fields) in found]
    return tuple(dict.fromkeys(f"[{a}]" if ":" in a else a for a in addresses))


class Names:
    """A cache of resolved host names. For one thread, which is woken when a look-up ends."""

    def __init__(
        self,
        hosts: Iterable[str],
        interval_s: float,
        wake: Callable[[], None],
        *,
        on_demand: bool = False,
    ) -> None:
        """Resolve `hosts` every `interval_s`, or with `on_demand` again only after `ask`."""
        self._interval_s = interval_s
        self._wake = wake
        self.on_demand = on_demand

        self.addresses: dict[str, tuple[str, ...]] = {}  # the last good result
        self.failed: dict[str, str] = {}  # the error, if the last look-up has failed
        self.hung = 0  # look-ups that took longer than `HUNG_AFTER_S`, so far
        # The time of each host's next look-up. -inf means at once, and inf only after `ask`.
        self._due = dict.fromkeys(hosts, -inf)
        self._retry_s: dict[str, float] = {}  # the wait after the next failure
        self._running: dict[str, float] = {}  # host -> start time
        self._hanging: set[str] = set()  # a subset of `_running`
        # The results of the threads: a host, its addresses, and an error text or ''.
        self._found: deque[tuple[str, tuple[str, ...], str]] = deque()

    @property
    def busy(self) -> bool:
        """Whether the first look-up of a name has yet to end."""
        return any(host not in self.addresses and host not in self.failed for host in self._due)

    @property
    def has_answers(self) -> bool:
        """Whether results are waiting for `poll`."""
        return bool(self._found)

    def is_due(self, now: float) -> bool:
        """Return whether `poll` has results to collect, or a look-up to start."""
        return self.has_answers or any(due <= now for due in self._due.values())

    def ask(self, host: str) -> None:
        """Schedule a look-up of `host` for the next `poll`. A failed name keeps its back-off."""
        if self._due.get(host, inf) == inf:
            self._due[host] = -inf

    def forget(self, host: str) -> None:
        """Stop resolving `host`. A hung look-up keeps its thread."""
        self._due.pop(host, None)
        self._retry_s.pop(host, None)
        self.addresses.pop(host, None)
        self.failed.pop(host, None)

    def poll(self, now: float) -> list[str]:
        """Collect the results and start the look-ups that are due. Never blocks.

        A failure keeps the old addresses: a DNS outage does not mean that the hosts are gone.

        Returns:
            The hosts whose look-up has ended or has just been declared hung.
        """
        updated = []
        while self._found:
            host, addresses, reason = self._found.popleft()
            self._running.pop(host, None)
            self._hanging.discard(host)
            if host not in self._due:  # it was forgotten during the look-up
                continue
            updated.append(host)
            if reason:
                self._fail(host, reason, now)
            else:
                self._retry_s.pop(host, None)
                self.failed.pop(host, None)
                self.addresses[host] = addresses
                self._due[host] = inf if self.on_demand else now + self._interval_s
        for host, since in self._running.items():
            if now - since >= HUNG_AFTER_S and host not in self._hanging:
                self._hanging.add(host)
                self.hung += 1
                if host in self._due:
                    updated.append(host)
                    self._fail(host, f"no answer within {HUNG_AFTER_S:g} s", now)
        for host, due in self._due.items():
            if due <= now and host not in self._running and self._can_start_lookup():
                self._start_lookup(host, now)
        return updated

    def _fail(self, host: str, reason: str, now: float) -> None:
        longest_s = self._interval_s * (BACK_OFF_MAX if self.on_demand else 1)
        wait_s = min(self._retry_s.get(host, FIRST_RETRY_S), longest_s)
        self._retry_s[host] = 2 * wait_s
        self._due[host] = now + wait_s
        self.failed[host] = reason

    def _can_start_lookup(self) -> bool:
        running = len(self._running)
        return running - len(self._hanging) < LOOKUPS_MAX and running < THREADS_MAX

    def _start_lookup(self, host: str, now: float) -> None:
        try:
            thread(partial(self._look_up, host), f"lookup-{host:.40}").start()
        except RuntimeError:  # cannot start a thread: the next `poll` retries
            return
        self._running[host] = now

    def _look_up(self, host: str) -> None:
        try:
            addresses = resolve(host)
            reason = ""
        except Exception as error:  # noqa: BLE001  (without an answer the name would count as hung)
            addresses = ()
            reason = str(error) or type(error).__name__
        self._found.append((host, addresses, reason))
        self._wake()

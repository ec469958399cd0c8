"""The warnings with which integrations report messages that did not arrive."""

from collections.abc import Callable

from crdtpubsub._api.client import Client
from crdtpubsub._api.for_integrations.access import gap_of, inside_client, name_of, runtime_of
from crdtpubsub._api.scope_base import ScopeBase
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._runtime.reports.gaps import GAP_CAUSES
from crdtpubsub._runtime.reports.logs import Log, log_fields
from crdtpubsub._runtime.reports.throttle import Throttle
from crdtpubsub.errors import short_repr


class Reach:
    """Decides when a sender warns that its messages reach nobody.

    It warns once. It warns again only if it has reached somebody in between.
    """

    _isolated = False

    def update(self, *, reached: object) -> bool:
        """Record whether a sender reaches another process, and return whether to warn now."""
        was_isolated = self._isolated
        self._isolated = not reached
        return self._isolated and not was_isolated


def gap_warning(log: Log, consequence: str) -> Callable[[Client], None]:
    """Return a function that logs `consequence` with the cause. Call it in a client's `on_gap`."""
    throttle = Throttle()

    def warn(client: Client) -> None:
        gap = gap_of(client)
        if throttle.allows("gap", gap.cause):
            where = "" if gap.channels is None else f" in {short_repr(sorted(gap.channels))}"
            log.warning(
                "%s, because %s",
                consequence + where,
                GAP_CAUSES[gap.cause],
                extra=log_fields("gap", client.node.name),
            )

    return warn


def losses_of(client: Client) -> tuple[int, int]:
    """Return how many messages the client has missed for lack of room, and how many expired."""
    _, mailbox = inside_client(client)
    # `skipped` counts confirmed messages that the full queue refused. A client with `max_pending=0`
    # has no `Mailbox`.
    skipped = mailbox.skipped if isinstance(mailbox, Mailbox) else 0
    return mailbox.dropped + skipped, mailbox.expired


def is_open_on_a_peer(scope: ScopeBase) -> bool:
    """Return whether a peer that is not down has opened this scope."""
    return any(
        name_of(scope) in names for names in runtime_of(scope).lookups.scopes_of_peers().values()
    )


def is_cut_off(scope: ScopeBase) -> bool:
    """Return whether the node lacks its broker, or has seeds and has reached no node.

    A node that only discovers its own host is not cut off: it would find any other that runs.
    """
    runtime = runtime_of(scope)
    if runtime.broker is not None:
        return bool(runtime.lookups.broker_problem())
    return runtime.addresses.seeds.local is None and not runtime.lookups.has_peers()


def causes_of_isolation(scope: ScopeBase, setting: str = "") -> str:
    """Return sentences on why this process may not reach another one that is running.

    `setting` names an option of the integration that must also be equal in both processes.
    """
    same = "the same cluster name and secret"
    if setting:
        same = f"the same {setting}, cluster name and secret"
    runtime = runtime_of(scope)
    if problem := runtime.lookups.broker_problem():
        return f"This process is not connected to its broker: {problem}."
    if runtime.broker is not None and not runtime.addresses.listens:  # it uses only the broker
        return (
            f"Processes reach each other only with {same}, and if all use the broker "
            f"{runtime.broker.label}; `crdtpubsub doctor` tests that."
        )
    local = runtime.addresses.seeds.local  # the discovery on this host, if the node uses it
    if local is None:
        return (
            f"Processes reach each other only with {same}, and if their seeds and advertised "
            "addresses are reachable in both directions; `crdtpubsub doctor` tests that."
        )
    text = (
        f"Processes without seeds reach each other only with {same}, and through the directory "
        f"{local.base}. A process of another user, in another container or with PrivateTmp does "
        "not share it: set CRDTPUBSUB_BIND and CRDTPUBSUB_SEEDS for all, or CRDTPUBSUB_BROKER."
    )
    others = ", ".join(map(repr, runtime.addresses.seeds.neighbours.other_clusters))
    if others:
        return f"This process is in cluster {local.cluster!r}, and others run in {others}. {text}"
    return text

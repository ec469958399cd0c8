"""Detects that a process does not reach the others of its project, and explains why.

A *server* is a process that has had a consumer; it is a member of the channel `SERVERS`. A layer's
scope is named after its `prefix` setting and a hash of Django's `SECRET_KEY`. So processes whose
keys differ are peers in one cluster, and still get none of each other's messages.
"""

from typing import Final

from crdtpubsub import Peer, Scope
from crdtpubsub._api.for_integrations import (
    Reach,
    Throttle,
    causes_of_isolation,
    child_log,
    has_receivers,
    is_open_on_a_peer,
    log_fields,
    runtime_of,
)
from crdtpubsub.django.addressing import SERVERS, prefix_of

log: Final = child_log("django")


class LayerWarnings:
    """The warnings of one layer in one process."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._reach = Reach()  # `update` returns True once each time this process becomes isolated
        self._warned_server = False
        self._throttle = Throttle()

    def note_delivery(self) -> None:
        """Note that a consumer got a message, so that a later isolation is reported again."""
        self._reach.update(reached=True)

    async def check_sender(self, recipient: str) -> None:
        """After a message reached nobody, warn if no server is reachable.

        With a server there is no warning, because it is normal for a group to be empty.
        """
        found = await has_receivers(self._scope, SERVERS)
        if self._reach.update(reached=found):
            self._warn(
                "reached_nobody",
                f"a message to {recipient} reached nobody, and this process reaches no process "
                "that has had a consumer. This is expected only if no client has connected yet.",
            )

    def check_server(self) -> None:
        """Warn once if this server is alone in its scope, while peers differ only in their key.

        That happens if each process generates a random `SECRET_KEY`.
        """
        scope = self._scope
        if self._warned_server:
            return
        is_only_server = scope.count(SERVERS) == 1
        if is_only_server and _with_other_key(scope) and not is_open_on_a_peer(scope):
            self._warned_server = True
            self._warn(
                "secret_key_differs",
                "the consumers of this process get no messages from other processes. If those "
                "belong to another project, give it another prefix to silence this warning.",
            )

    def warn_of_absent_worker(self, channel: str, expiry_s: float) -> None:
        """Warn that a channel has no reader."""
        if self._throttle.allows("no_worker", channel):
            self._warn(
                "no_worker",
                f"no worker reads channel {channel!r}. Its messages wait for one, and expire after "
                f"{expiry_s:g} s: start `runworker {channel}`.",
            )

    def _warn(self, kind: str, finding: str) -> None:
        scope = self._scope
        log.warning(
            "%s: %s %s",
            scope.node.name,
            finding,
            causes(scope),
            extra=log_fields(kind, scope.node.name),
        )


def causes(scope: Scope) -> str:
    """Return sentences on why other processes of the project may be out of reach."""
    text = causes_of_isolation(scope, "SECRET_KEY, prefix")
    if names := [peer.name for peer in _with_other_key(scope)]:
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        return f"SECRET_KEY differs from that of {', '.join(names[:3])}{more}. {text}"
    return text


def describe_peers(scope: Scope) -> list[tuple[Peer, bool, str]]:
    """Return each known process, whether this layer reaches it, and a description."""
    scopes = runtime_of(scope).lookups.scopes_of_peers()
    other_key = {peer.node for peer in _with_other_key(scope)}
    servers = {member.node for member in scope.members(SERVERS)}
    described = []
    for peer in scope.node.peers():
        reached = peer.linked and scope.name in scopes.get(peer.node, ())
        if reached:
            text = "runs consumers" if peer.node in servers else "has had no consumer"
        elif peer.node not in scopes or not peer.linked:
            text = f"is down, or is unreachable at {peer.endpoint}"
        elif peer.node in other_key:
            text = "has another SECRET_KEY"
        elif prefixes := [x for x in map(prefix_of, scopes[peer.node]) if x is not None]:
            text = f"has the prefix {prefixes[0]!r}"
        else:
            text = "has not used this channel layer"
        described.append((peer, reached, text))
    return described


def _with_other_key(scope: Scope) -> list[Peer]:
    """Return the peers that have a layer with this prefix, but only with another `SECRET_KEY`."""
    prefix = prefix_of(scope.name)
    if prefix is None:  # the application has chosen the scope
        return []
    nodes = {
        node
        for node, scopes in runtime_of(scope).lookups.scopes_of_peers().items()
        if scope.name not in scopes and prefix in map(prefix_of, scopes)
    }
    return [peer for peer in scope.node.peers() if peer.node in nodes] if nodes else []

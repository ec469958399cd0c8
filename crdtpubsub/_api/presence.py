"""The work behind `met` and `converged`, and the texts of timeouts while waiting for peers."""

from collections.abc import Container

from crdtpubsub._api.suspending import run_steps
from crdtpubsub._api.types import Peer, peers_of
from crdtpubsub._api.validation import check_timeout
from crdtpubsub._protocol.waits.digests import CatchUp, Convergence
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub.errors import ConfigError, short_repr
from crdtpubsub.names import NodeId


def no_peers_hint(runtime: Runtime) -> str:
    """Return a hint for a timeout error if this node has no peers, the most common cause."""
    if peers_of(runtime):
        return ""
    return "; no other node was discovered: run `crdtpubsub doctor` to find out why"


async def wait_until_met(runtime: Runtime, count: int, timeout: float | None) -> tuple[Peer, ...]:
    """Wait until `count` peers are linked and their members have arrived; return the peers."""
    check_timeout(timeout)
    if type(count) is not int or count < 0:
        raise ConfigError(f"count must be a non-negative integer, got {short_repr(count)}")
    catch_up = CatchUp(runtime.dispatcher)
    new_scopes = runtime.readiness.without_lasting.copy()  # the wait may not cover a later one
    # This wait raises only for the state directory. It leaves the number of linked peers in
    # `links`, and the peers whose members are still missing in `differing`.
    await run_steps(runtime, catch_up.met(count, timeout))
    if (links := catch_up.links) < count:
        raise TimeoutError(
            f"{links} other nodes answered within {timeout:g} s, not {short_repr(count)}"
            if links
            else f"no other node answered within {timeout:g} s; `crdtpubsub doctor` says why"
        )
    if catch_up.differing:
        names = _names(runtime, catch_up.differing)
        raise TimeoutError(f"the members of {names} have not arrived within {timeout:g} s")
    runtime.readiness.on_met(new_scopes)
    return tuple(peer for peer in peers_of(runtime) if peer.linked)


async def wait_until_converged(runtime: Runtime, timeout: float | None) -> tuple[Peer, ...]:
    """Wait until all linked peers have the same members; return the live peers without a link."""
    check_timeout(timeout)
    convergence = Convergence(runtime.dispatcher)
    await run_steps(runtime, convergence.converged(timeout))
    unlinked = runtime.consistency.unlinked_peers()
    if not convergence.differing:  # the peers whose members still differ from ours
        return tuple(peer for peer in peers_of(runtime) if peer.node in unlinked)
    text = f"not converged with {_names(runtime, convergence.differing)} after {timeout} s"
    if unlinked:
        text += f"; not checked because they are not connected: {_names(runtime, unlinked)}"
    at_limit = runtime.consistency.nodes_at_member_limit()
    bound = f"Config.owner_members_max={runtime.config.owner_members_max}"
    if names := _names(runtime, at_limit):
        text += f"; this node accepts no more members of {names}: {bound}"
    if runtime.status.id in at_limit:
        text += f"; others may accept no more members of this node: {bound} here"
    raise TimeoutError(text)


def _names(runtime: Runtime, node_ids: Container[NodeId]) -> str:
    return ", ".join(peer.name for peer in peers_of(runtime) if peer.node in node_ids)

"""The lines of the debug log that explain a late or missing message. All require the lock.

Each function describes one effect of the engine. All take `core`, so that the driver can call them
in the same way.
"""

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.gaps import GAP_CAUSES


def hold(core: Core, effect: ef.Hold | ef.Resume | ef.Release) -> str:
    """Describe the beginning or the end of a hold; return '' if it ends with nothing held."""
    peer = core.describe_peer(effect.node_id)
    held = core.sender.held.get(effect.node_id)
    if isinstance(effect, ef.Hold):
        return f"holding messages for {peer} until it is connected"
    if held is None:
        return ""
    if isinstance(effect, ef.Resume):
        return f"resuming with {held.publications} held message(s) for {peer}"
    return f"no longer holding messages for {peer}; dropping {held.publications}"


def gap(_core: Core, effect: ef.SignalGap) -> str:
    who = "all clients" if effect.clients is None else f"{len(effect.clients)} client(s)"
    return f"gap ({effect.cause}): {who} may have missed messages: {GAP_CAUSES[effect.cause]}"


def removal(_core: Core, effect: ef.Exited) -> str:
    why = "a call has removed it"
    if effect.cause is ef.Cause.SCOPE_CLOSED:
        why = "its scope was closed"
    elif effect.replaced:
        why = "a client with the same id has replaced it"
    return f"client {effect.client!r} is no longer in channel {effect.channel!r}: {why}"

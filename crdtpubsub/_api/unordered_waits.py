"""The waits before a send that keep no order among calls: for a token, and for queue groups.

`ordered_calls.py` has those that do.
"""

from crdtpubsub._api.suspending import run_steps, wait_for_nodes
from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.waits.changes import ahead_of_messages, seen_here
from crdtpubsub._protocol.waits.members import GROUPS, MemberWait
from crdtpubsub._runtime.runtime import Runtime


async def wait_for_token(
    runtime: Runtime, scope: str, token: Token, confirm_s: float | None, *, has_key: bool
) -> Token | None:
    """Make sure that the receivers of a message know the changes in `token` before it arrives.

    This node first waits until it knows them itself. If the message can carry the changes,
    return the token. Otherwise return None: `ahead_of_messages` has then waited for the
    connected peers, and holds later messages for the others until they know the changes.
    """
    await run_steps(runtime, seen_here(runtime.dispatcher, token, confirm_s))
    fits = runtime.consistency.fits_into_message(token, scope)
    # Two kinds of message wait for the peers even if the changes fit. The code that sends a
    # confirmed message attaches no changes. For one with a key, `publish` documents the wait.
    if fits and confirm_s is None and not has_key:
        return token
    await run_steps(runtime, ahead_of_messages(runtime.dispatcher, token, confirm_s))
    return None


async def wait_for_groups(runtime: Runtime, scope: str, channel: str) -> None:
    """Wait a moment for the queue groups of a channel, so that the receipt can list them.

    Groups that are found later still get the message.
    """
    limit_s = runtime.config.publish_wait_max_s
    await wait_for_nodes(
        runtime, MemberWait(runtime.dispatcher, GROUPS, scope, channel=channel), limit_s
    )

"""How `crdtpubsub top` and `crdtpubsub.metrics` get the statistics of other nodes. Not public."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Final

from crdtpubsub.api.scope_base import ScopeBase
from crdtpubsub.concurrency.conditions import wait_until
from crdtpubsub.internal.access import runtime_of, with_round_trips
from crdtpubsub.runtime.operations.surveys import NodeReport, Survey
from crdtpubsub.wire.messages import StatsRequest

RESEND_S: Final = 0.4
"""The request is repeated at this interval. A reply is lost if the peer has no link to this node
yet, as right after a start."""


async def survey_nodes(
    scope: ScopeBase,
    timeout_s: float,
    *,
    same_host: bool,
    census: bool,
    count_s: float = 0.0,
    links: bool = False,
) -> list[NodeReport]:
    """Return a report on each node, this one first. Nodes that are down are not waited for.

    Args:
        scope: the asking node.
        timeout_s: how long to wait for replies, beyond their round trips.
        same_host: only the nodes of this host.
        census: have each node count the channels and members of the default scope.
        count_s: have each node count its messages by channel for this long.
        links: have each node report its links.
    """
    runtime = runtime_of(scope)
    surveys = runtime.surveys
    request = StatsRequest(id=0, census=census, count_ms=int(1000 * count_s), links=links)
    survey = Survey(request, same_host)
    ask = partial(surveys.ask, survey)
    is_complete = partial(surveys.is_complete, survey)
    timeout_s = with_round_trips(scope, timeout_s)
    resend_s = with_round_trips(scope, RESEND_S, 1)
    try:
        ask()
        with contextlib.suppress(TimeoutError):
            await wait_until(
                runtime.bell, is_complete, timeout_s=timeout_s, again_s=resend_s, again=ask
            )
        return surveys.reports(survey)
    finally:
        surveys.forget(survey)

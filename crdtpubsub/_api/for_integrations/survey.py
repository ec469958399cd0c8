"""How the commands and `crdtpubsub.metrics` get the state of other nodes. Not public."""

import contextlib
from collections.abc import Container
from functools import partial
from typing import Any, Final

from crdtpubsub._api.for_integrations.access import runtime_of, with_round_trips
from crdtpubsub._api.scope_base import ScopeBase
from crdtpubsub._protocol.trips import RESEND_TRIPS
from crdtpubsub._protocol.wire.messages import (
    JobsAction,
    JobsReply,
    JobsRequest,
    StatsReply,
    StatsRequest,
)
from crdtpubsub._runtime.operations.surveys import NodeReport, Survey
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub.names import NodeId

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
    request = StatsRequest(census=census, count_ms=int(1000 * count_s), links=links)
    survey = Survey(request, StatsReply, same_host=same_host)
    resend_s = with_round_trips(scope, RESEND_S, RESEND_TRIPS)
    await collect_replies(scope, survey, with_round_trips(scope, timeout_s), resend_s)
    return runtime_of(scope).surveys.reports(survey)


async def survey_jobs(
    scope: ScopeBase,
    request: JobsRequest,
    timeout_s: float,
    node_ids: Container[NodeId] | None = None,
) -> dict[NodeId, JobsReply]:
    """Return the replies of this node and its peers, or only those of `node_ids`."""
    runtime = runtime_of(scope)
    survey = Survey(request, JobsReply, node_ids=node_ids)
    # An action is sent once, or the count in its reply would cover only the repetition.
    is_action = request.action > JobsAction.LIST
    resend_s = 2 * timeout_s if is_action else with_round_trips(scope, RESEND_S, RESEND_TRIPS)
    await collect_replies(scope, survey, timeout_s, resend_s)
    if node_ids is None or runtime.status.id in node_ids:
        survey.replies[runtime.status.id] = runtime.job_requests.answer(request)
    return survey.replies


async def collect_replies(
    scope: ScopeBase, survey: Survey[Any], timeout_s: float, resend_s: float
) -> None:
    """Fill `survey.replies`, until each visible peer has replied or the time is up."""
    runtime = runtime_of(scope)
    ask = partial(runtime.surveys.ask, survey)
    is_complete = partial(runtime.surveys.is_complete, survey)
    try:
        ask()
        with contextlib.suppress(TimeoutError):
            await wait_until(
                runtime.bell, is_complete, timeout_s=timeout_s, again_s=resend_s, again=ask
            )
    finally:
        runtime.surveys.forget(survey)

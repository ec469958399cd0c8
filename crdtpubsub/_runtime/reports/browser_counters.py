"""The counters of `crdtpubsub.asgi`, and their meanings. Every node has them, mostly at 0.

A *page* is the web page at the other end of one WebSocket. It joins *topics*, which are channels.
`Channels` is the ASGI application that serves the pages. Names such as `idle_s` and `authorize` are
its settings and callbacks.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from crdtpubsub._runtime.reports.gaps import GAP_CAUSES


class Family(NamedTuple):
    """One metric with a label. The counter of each value is named `<metric>_<value>`."""

    about: str  # the help text of the metric
    label: str  # the name of its label in Prometheus
    values: Mapping[str, str]  # each value of that label -> the case that it counts


CLOSE_CODES: Final = {
    "browser": "the browser has closed the connection, or its network has failed",
    "403": "the handshake had a wrong origin, path or protocol version",
    "1001": "the page has sent nothing for idle_s",
    "1007": "the page has sent a malformed frame",
    "1008": "the page has stayed above its rate limit",
    "1009": "a frame has exceeded frame_bytes_max, or a size limit of the web server or client",
    "1011": "the server could not send a frame",
    "1012": "the server stops",
    "1013": "the page reads too slowly, and has exceeded max_pending_bytes",
    "3000": "the user was logged out with disconnect, or expires_at has passed",
}
"""Why a WebSocket closed: its close code, the HTTP status of a rejection, or "browser"."""

BROWSER_GAUGES: Final = {
    "browser_sockets": "Open WebSockets of Channels.",
    "browser_topics": "Topics that pages have joined; each topic counts once for each WebSocket.",
}

BROWSER_COUNTERS: Final = {
    "browser_events_received": "Events from pages, without joins, leaves and heartbeats.",
    "browser_events_rejected": (
        "Events of pages that got an error reply, because of a limit, an unknown event or topic, "
        "or a handler's PushError."
    ),
    "browser_events_failed": "Events of pages whose handler has raised; the log has the traceback.",
    "browser_messages_sent": "Messages queued for pages; each counts once for each page.",
}

BROWSER_FAMILIES: Final = {
    "browser_joins": Family(
        "Attempts of pages to join a topic",
        "result",
        {
            "ok": "the page has joined",
            "unauthorized": "authorize has returned None, or an expires_at that has passed",
            "refused": "authorize has raised PushError, or removals kept overtaking the join",
            "invalid": "the topic or the parameters are not valid",
            "limit": "the page has exceeded topics_max or its rate limit",
            "shutting_down": "the node is draining",
            "error": "authorize or the node has raised; the log has the traceback",
        },
    ),
    "browser_closes": Family("WebSockets that were closed or rejected", "code", CLOSE_CODES),
    "browser_rejoins": Family(
        "Topics that pages were told to rejoin",
        "cause",
        {str(cause): text for cause, text in GAP_CAUSES.items()}
        | {"closed": "the node or the scope was closed"},
    ),
    "browser_messages_not_sent": Family(
        "Messages that reached no page",
        "reason",
        {
            "invalid": "the payload is not JSON, or only the server may send that event",
            "no_page": "Channels.publish found no page in the topic, on any node",
        },
    ),
}

BROWSER_MEANINGS: Final = {
    **BROWSER_GAUGES,
    **BROWSER_COUNTERS,
    **{
        f"{name}_{value}": f"{family.about}: {case}."
        for name, family in BROWSER_FAMILIES.items()
        for value, case in family.values.items()
    },
}
"""Each counter -> its help text. A family has one for each value, such as `browser_joins_ok`."""

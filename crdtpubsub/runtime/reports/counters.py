"""The names of the counters that are incremented by name, so that each exists from the start.

An alarm on the growth of a counter misses the first event if the counter appears with it.
tests/project/test_counter_names.py reads the source, and fails if a name is missing here or unused.
The transport, the send buffers and the fan-out report all of their counters in every snapshot.
"""

from __future__ import annotations

from collections import Counter
from typing import Final, get_args

from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.runtime.reports.notices import LIMITS
from crdtpubsub.wire.errors import Reason

_EVENTS: Final = (
    "after_goodbye", "answers_forgotten", "answers_of_others", "asked_too_early", "births_met",
    "births_skipped", "chunk_alone", "chunks_orphaned", "claimed", "confirmed", "confirmed_done",
    "confirmed_received", "confirmed_repeated", "confirmed_said_again", "confirmed_without_terms",
    "delivered", "endpoints_refused", "expired", "fact_refused", "fact_undone", "foreign_claim",
    "frames", "from_stranger", "gap_link", "gaps_signalled", "goodbye_relayed", "indirect",
    "internal_errors", "invites_accepted", "invites_nobody", "jobs_rerouted", "key_without_owner",
    "lagging_repaired", "late_frame", "link_stalls", "links_freed", "lookups_hung",
    "loopback_refused", "marks_misfit", "marks_of_others", "misdirected", "picked_again",
    "publications", "publications_late", "publications_lost", "publications_nobody",
    "publications_received", "publications_refused", "purged", "records_unknown", "recovered",
    "redialled", "refutation_heard", "refuted", "relay_admitted", "relayed_on",
    "removal_incomplete", "removal_overtakes", "removal_unconfirmed", "removal_unsent",
    "replies", "replies_for_nobody", "replies_late", "replies_sent", "requests",
    "requests_discarded", "requests_read_late",
    "requests_received", "restored", "returned", "same_name",
    "scope_not_open", "seeds_gone", "self_dial", "slept", "stalled",
    "subscribe_overtaken", "subscribe_skipped",
    "terms_of_no_table", "token_unconfirmed", "unanswered", "waited_in_line", "watch_resyncs",
    "welcomes_refused",
)  # fmt: skip

_STEPS: Final = (
    "fork",
    "answers", "assemblies", "close", "dial", "drain", "end", "fan_out", "frame", "hosts", "lead",
    "link", "names", "notes", "notices", "overflowed", "poll", "requests", "seeds", "send", "taken",
    "tick", "transport", "wake",
)  # fmt: skip
"""The labels of the I/O thread's work, by which `Failures` counts errors."""

_LOGGED: Final = (
    "address_lost", "claimed", "foreign_claim", "forgotten_await", "handshake_failed",
    "invites_full", "key_refused", "key_without_owner", "link_stalls", "meta_ignored", "owner_full",
    "peers_full", "postponed_call_failed", "receive_interrupted", "removal_incomplete",
    "removal_overtakes", "removal_unconfirmed", "removal_unsent", "same_name", "scope_large",
    "stranger_refused", "subscribe_overtaken", "subscribe_skipped", "subscription_dropped",
    "token_unconfirmed", "unanswered", "unnamed_cluster", "unresolved",
)  # fmt: skip
"""The kinds of reports that have a text for the log."""

LISTED: Final = (
    *_EVENTS,
    *[f"internal_errors_{step}" for step in _STEPS],
    *[f"noted_{kind}" for kind in _LOGGED],
)

COUNTED: Final = (
    *LISTED,
    *LIMITS,
    *[f"confirmed_{outcome.partition(':')[0]}" for outcome in Outcome],
    *[f"frames_malformed_{reason}" for reason in get_args(Reason)],
)


class Counters(Counter[str]):
    """A `Counter` whose `+=` takes half the time."""

    __delitem__ = dict.__delitem__  # type: ignore[assignment]  # `Counter`'s slows assignments too

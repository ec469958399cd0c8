"""Mutation tests for sharded scopes: the simulation must detect each planted bug."""

from functools import partial
from typing import Any, Final

import pytest

from crdtpubsub._protocol.engine.sharding.follows import Followers, Follows
from crdtpubsub._protocol.engine.sharding.interests import Interests
from crdtpubsub._protocol.engine.sharding.mark_repairs import MarkRepairs
from crdtpubsub._protocol.engine.sharding.router import ShardedRouter
from crdtpubsub._protocol.wire.messages import Marks
from crdtpubsub.names import NodeId
from tests.sim.pinned import Plant, cases, check_world


def unknown_marks_count_as_empty(patch: pytest.MonkeyPatch) -> None:
    plain = ShardedRouter._extended

    def extended(
        self: ShardedRouter, route: Any, marked: Any, _unknown: Any, _unrouted: Any
    ) -> Any:
        return plain(self, route, marked, set(), ())

    patch.setattr(ShardedRouter, "_extended", extended)


def routes_outlive_marks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardedRouter, "marks_changed", lambda *_: None)


def gaps_not_requested(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MarkRepairs, "pull", lambda *_, **__: None)


def a_list_counts_before_it_is_complete(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("crdtpubsub._protocol.engine.sharding.interests.SLICE_MARKS", 1)
    plain = Interests._begin

    def begin(self: Interests, peer: NodeId, told: Any, marks: Marks) -> None:
        plain(self, peer, told, marks)
        if told.loading is not None:
            told.loading.marks = told.loading.marks[:1]

    patch.setattr(Interests, "_begin", begin)


def removals_not_sent_to_followers(patch: pytest.MonkeyPatch) -> None:
    plain = Followers.announce

    def announce(self: Followers, touched: Any, changed: Any, now: float) -> None:
        live = self._members.live(self._members.me, changed)[1]
        plain(self, touched, tuple(x for b in sorted(live) for x in (b, b + 1)), now)
        self._unsent_from.update(
            {channel: 2**40 for channel in self._unsent_from if channel in touched}
        )

    patch.setattr(Followers, "announce", announce)
    patch.setattr("crdtpubsub._protocol.engine.sharding.follows.REPEAT_S", 1000.0)


def lost_follow_updates_not_detected(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follows, "recheck_owners", lambda *_: None)
    patch.setattr(Follows, "ask_again", lambda *_: None)
    patch.setattr("crdtpubsub._protocol.engine.sharding.follows.REPEAT_S", 1000.0)


def token_seen_before_the_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follows, "is_current", lambda *_: True)


def declarations_not_marked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("crdtpubsub._protocol.engine.sharding.announcer.DECLARED", 0)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (unknown_marks_count_as_empty, "whose marks are unknown"),
    (routes_outlive_marks, "skips it|got it|whose marks are unknown"),
    (gaps_not_requested, "knows marks|knows no marks|skips it"),
    (a_list_counts_before_it_is_complete, "marked|skips it|got it|knows marks"),
    (removals_not_sent_to_followers, "sees others there|has seen a token"),
    (lost_follow_updates_not_detected, "sees others there|has seen a token"),
    (token_seen_before_the_members, "has seen a token"),
    (declarations_not_marked, "sees others there|has seen a token"),
)


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTS, quick=[routes_outlive_marks]))
def test_planted_bug_is_noticed_by_worlds_with_a_sharded_scope(plant, failure, pinned):
    pinned(plant, partial(check_world, sharded=True), failure)

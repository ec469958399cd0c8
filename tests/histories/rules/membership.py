"""Rules about the member lists, the watches and the election at the end of each round."""

from math import inf
from typing import Final

from tests.histories import records
from tests.histories.history import History, Process, Round
from tests.histories.rules import Violations
from tests.histories.settings import HOSTS


def divergence(history: History) -> Violations:
    """Enforces "All nodes end up with the same lists [...], as long as they are connected, directly
    or through other nodes", and "A restarted process [...] inherits no members".
    """
    for this_round in history.rounds:
        views = _last_views(this_round, history)
        if len(views) != len(HOSTS):
            yield this_round.until, f"only {[*map(str, views)]} have a view"
        changes = [
            x for node in views for x in node.all(records.UserChanged) if x.at < this_round.until
        ]
        metas = {change.user: change.meta for change in changes}
        online = {user: meta for user, meta in metas.items() if meta is not None}
        names = sorted(node.name for node in views)
        for node, view in views.items():
            if view.online != online:
                yield view.at, f"{node} lists {view.online}, not {online}"
            if view.sharded_members != names:
                yield view.at, f"{node} lists the sharded {view.sharded_members}, not {names}"


def wrong_watch(history: History) -> Violations:
    """Enforces "`watch` yields a snapshot and then every change once", for each item."""
    for node in history.processes.values():
        members: dict[str, int] = {}
        for item in node.all(records.Watched):
            if wrong := _apply(item, members):
                yield item.at, f"{node}: {item} does not fit the earlier items of {wrong}"


def stale_watch(history: History) -> Violations:
    """Enforces "`watch` yields a snapshot and then every change once", for the sum of the items."""
    for this_round in history.rounds:
        for node, view in _last_views(this_round, history).items():
            members: dict[str, int] = {}
            for item in node.all(records.Watched):
                if item.at < this_round.until:
                    _apply(item, members)
            if members != view.online:
                yield view.at, f"{node} watched {members}, but lists {view.online}"


def wrong_leader_count(history: History) -> Violations:
    """Enforces "One candidate leads", and after a partition: "One of the leaders steps down"."""
    for this_round in history.rounds:
        leaders = [
            node.name for node, view in _last_views(this_round, history).items() if view.leads
        ]
        if len(leaders) != 1:
            yield this_round.until, f"the leaders are {leaders}"


def _apply(item: records.Watched, members: dict[str, int]) -> list[str]:
    """Change the members, and return those whose change does not fit."""
    if item.is_snapshot:
        members.clear()
    wrong = [user for user in item.left if members.pop(user, None) is None]
    wrong += [user for user in item.joined if user in members]
    wrong += [user for user, meta in item.updated.items() if members.get(user, inf) >= meta]
    members |= item.joined | item.updated
    return wrong


def _last_views(this_round: Round, history: History) -> dict[Process, records.View]:
    survivors = history.survivors(this_round)
    return {node: x for node in survivors for x in node.all(records.View) if x.at in this_round}


RULES: Final = (divergence, wrong_watch, stale_watch, wrong_leader_count)

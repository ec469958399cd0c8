"""Bugs that the stateful test must find: a method, a part of its source, and its replacement."""

import inspect
import textwrap
from random import Random

from crdtpubsub.streams import Writer
from crdtpubsub.streams.copies import Copies
from crdtpubsub.streams.reader import Reader
from crdtpubsub.streams.service import StreamService

BUGS = {
    "reader skips a gap": (Reader, "_accept", ">= 0:", ">= -99:"),
    "kill looks like the end": (
        Reader,
        "_give_up_if_due",
        'StreamError(self._name, "lost",',
        "StopAsyncIteration(",
    ),
    "hidden writer counts as dead": (Reader, "_give_up_if_due", "if may_go_on", "if False"),
    "copy ends early": (Copies, "_merge", " and log.count == offer.total", ""),
    "copy forgets the failure": (Copies, "_merge", "= offer.end", '= ""'),
    "only the writer copies": (Copies, "plan", "log.dropped:", "log.origin != store.address:"),
    "second writer is admitted": (Writer, "_has_rival", "end is None", "False"),
}


def plant(bug: str) -> None:
    cls, name, old, new = BUGS[bug]
    method, made = getattr(cls, name), {}
    source = textwrap.dedent(inspect.getsource(method))
    assert source.count(old) == 1, bug
    exec(source.replace(old, new), method.__globals__, made)
    setattr(cls, name, made[name])


def lose_live_pages(rng: Random) -> None:
    """No bug: readers must fetch what they miss."""
    publish = StreamService._publish
    StreamService._publish = lambda *args, **kwargs: rng.random() < 0.1 or publish(*args, **kwargs)

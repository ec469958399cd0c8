"""The blocking API equals the asyncio one: each public name, with the same signature."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from typing import Any, Final

import pytest

from crdtpubsub import (
    ChannelWatch,
    Client,
    Events,
    Node,
    Scope,
    Subscription,
    SyncChannelWatch,
    SyncClient,
    SyncEvents,
    SyncNode,
    SyncScope,
    SyncSubscription,
    SyncWatch,
    Watch,
)
from crdtpubsub.streams import Streams, SyncStreams, SyncWriter, Writer

TWINS: Final[dict[type, type]] = {
    Node: SyncNode,
    Scope: SyncScope,
    Client: SyncClient,
    Subscription: SyncSubscription,
    Events: SyncEvents,
    Watch: SyncWatch,
    ChannelWatch: SyncChannelWatch,
    Streams: SyncStreams,
    Writer: SyncWriter,
}
BY_NAME: Final = {
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
}
PUBLIC: Final = [
    (one, name)
    for one in TWINS
    for name in dict.fromkeys(name for cls in one.__mro__[:-1] for name in vars(cls))
    if name in BY_NAME or not name.startswith("_")
]


def plain(signature: inspect.Signature) -> list[tuple[str, object, object, str]]:
    """Its parameters and what it returns, in the words of asyncio."""
    said = [
        (p.name, p.kind, p.default, str(p.annotation).replace("Sync", ""))
        for p in signature.parameters.values()
    ]
    returned = str(signature.return_annotation).replace("Sync", "").replace("AsyncI", "I")
    return [*said, ("return", None, None, returned.replace("Iterator", "Iter"))]


def signature(value: Callable[..., Any]) -> inspect.Signature:
    return inspect.signature(value, annotation_format=Format.STRING)


def function(value: object) -> Callable[..., Any] | None:
    found = getattr(value, "__func__", value)
    return found if inspect.isfunction(found) else None


@pytest.mark.parametrize(("one", "name"), PUBLIC, ids=[f"{o.__name__}.{n}" for o, n in PUBLIC])
def test_blocking_api_has_the_signatures_of_the_asyncio_api(one: type, name: str) -> None:
    other = TWINS[one]
    twin = inspect.getattr_static(other, BY_NAME.get(name, name))
    mine = inspect.getattr_static(one, name)
    asked, answered = function(mine), function(twin)
    if asked is None:
        assert type(twin) is type(mine)
        return
    assert answered is not None
    assert type(twin) is type(mine)  # a class method stays one
    assert not inspect.iscoroutinefunction(answered)
    assert not inspect.isasyncgenfunction(answered)
    assert plain(signature(answered)) == plain(signature(asked))


@pytest.mark.parametrize("one", TWINS, ids=lambda one: one.__name__)
def test_each_is_made_alike(one: type) -> None:
    if one in (Node, Streams):
        assert plain(signature(TWINS[one])) == plain(signature(one))
    extra = {
        name
        for cls in TWINS[one].__mro__[:-1]
        for name in vars(cls)
        if not name.startswith("_") and inspect.getattr_static(one, name, None) is None
    }
    assert not extra, "a twin that nobody has"


@pytest.mark.parametrize("other", TWINS.values(), ids=lambda other: other.__name__)
def test_help_of_a_blocking_call_shows_no_await(other: type) -> None:
    """But for the first line, which may name the asyncio call."""
    for name, value in [item for cls in other.__mro__[:-1] for item in vars(cls).items()]:
        if not name.startswith("_") and function(value) is not None:
            _, _, said = (inspect.getdoc(getattr(other, name)) or "").partition("\n")
            assert not re.search(r"\b(await|async) ", said), name

"""Names and extras of members, which a node holds by the hundred thousand."""

import sys
from uuid import uuid4

import pytest

from crdtpubsub._crdt.delta import Delta, Extra, Traits
from crdtpubsub._protocol.wire import deltas as module
from crdtpubsub._protocol.wire.messages import Deltas, Frame
from tests.protocol.wire.samples import HEADER, A, encode, outcome


def read(*clients: str) -> dict[str, dict[str, int]]:
    """As from another node: with strings of its own."""
    said = {"room": {client: seq for seq, client in enumerate(clients, 1)}}
    record = Deltas("s", (Delta(A, (1, len(clients) + 1), said),))
    return outcome(encode(Frame(HEADER, (record,)))).records[0].deltas[0].entries


def test_python_keeps_no_table_of_client_ids() -> None:
    """msgpack interns the keys of a map, which costs memory for each id."""
    (held,) = read(f"client-{uuid4()}")["room"]  # a literal is interned without the GIL
    same = str(held.encode(), "utf-8")
    assert same is not held
    assert sys.intern(same) is same


def test_client_ids_are_shared_between_channels_and_bounded() -> None:
    (first,), (again,) = (read("ann")["room"] for _ in range(2))
    assert first is again
    for at in range(0, 3 * module.CLIENTS_MAX, 100):
        read(*[f"client-{n}" for n in range(at, at + 100)])
    (later,) = read("ann")["room"]
    assert later is not first, "the table has forgotten it"


def with_extras(*extras: Extra) -> Frame | None:
    by_seq = dict(enumerate(extras, 1))
    entries = {"room": {f"client-{seq}": seq for seq in by_seq}}
    record = Deltas("s", (Delta(A, (1, len(extras) + 1), entries, by_seq),))
    return outcome(encode(Frame(HEADER, (record,))))


@pytest.mark.parametrize(
    "invalid",
    [
        Extra(),
        Extra(version=-1),
        Extra(version=2**32),
        Extra(group="a\nb"),
        Extra(meta=bytes(4097)),
        Extra(traits=Traits(visible=True, is_pattern=True)),
    ],
    ids=["plain", "negative version", "large version", "group", "metadata", "visible pattern"],
)
def test_invalid_extra_is_refused_also_after_valid_ones(invalid: Extra) -> None:
    valid = Extra(group="workers")
    assert with_extras(invalid) is None
    assert with_extras(valid, valid, invalid) is None

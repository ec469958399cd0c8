"""The tables of the protocol page equal the code."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, get_args

from crdtpubsub._protocol.engine.membership.peers import TRANSITIONS, PeerEvent, PeerState
from crdtpubsub._protocol.wire.batch import PackedBatch
from crdtpubsub._protocol.wire.messages import Control

DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
MESSAGE_ROW: Final = re.compile(r"^\| (\d+) \| `(\w+)` \|([^|]*)\|", re.MULTILINE)


def section(name: str) -> str:
    """The text between the markers of `name`, on whichever page it stands."""
    marked = re.compile(rf"<!-- {name}:begin -->\n(.*?)<!-- {name}:end -->", re.DOTALL)
    found = [text for page in DOCS.rglob("*.md") for text in marked.findall(page.read_text())]
    assert len(found) == 1, f"one page has the markers of {name}"
    return str(found[0])


def peers_table() -> Iterator[str]:
    """`TRANSITIONS`, a row for each sign and a column for each state."""
    yield "| sign | " + " | ".join(f"from {state}" for state in PeerState) + " |"
    yield "|---|" + "---|" * len(PeerState)
    for sign in PeerEvent:
        moves = (TRANSITIONS[state].get(sign, state) for state in PeerState)
        shown = (
            str(after) if after is not state else "–"
            for state, after in zip(PeerState, moves, strict=True)
        )
        yield f"| {sign} | " + " | ".join(shown) + " |"


def test_peer_states_equal_the_code() -> None:
    drawn = "\n".join(peers_table()) + "\n"
    assert section("peers") == drawn, f"put this between the markers:\n\n{drawn}"


def test_messages_equal_the_code() -> None:
    documented = {
        name: (int(number), tuple(re.findall(r"`(\w+)`", columns)))
        for number, name, columns in MESSAGE_ROW.findall(section("messages"))
    }
    kinds = {kind.__name__: kind for kind in get_args(Control)} | {"Batch": PackedBatch}
    assert documented == {
        name: (kind.__struct_config__.tag, kind.__struct_fields__) for name, kind in kinds.items()
    }

"""Rendezvous hashing: even shares, minimal movement, and the same choice in every version."""

from collections import Counter
from collections.abc import Iterable
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub._api.addressing import key_bytes
from crdtpubsub._util.rendezvous import Rendezvous
from tests.conftest import NIGHTLY, scaled
from tests.support.keys import score

NODE = "0" * 32
Pair = tuple[str, str]


def owners(members: Iterable[Pair], keys: Iterable[object], *excluded: Pair) -> list[Pair]:
    table = Rendezvous(sorted(members))
    return [table.members[table.owner(key_bytes(key), excluded)] for key in keys]


def workers(seed: int, count: int) -> list[Pair]:
    """Return workers with numbered, random or equal ids."""
    rng = Random(seed)
    shape = ("worker-{n}", "c-{random:016x}", "worker", "{seed}-{n}")[seed % 4]
    names = [shape.format(n=n, random=rng.getrandbits(64), seed=seed) for n in range(count)]
    return [(name, f"{rng.getrandbits(128):032x}") for name in names]


def test_owners_never_change() -> None:
    """Nodes of all versions share a cluster: do not adapt these values."""
    keys = ["", "order-17", "ü", "\ud800", b"\xff\x00", 0, -1, 17, "17", b"17", 2**70]
    numbered = [(f"worker-{n}", NODE) for n in range(1000)]
    among_1000 = [188, 914, 153, 909, 235, 468, 568, 981, 981, 981, 667]
    among_10 = [9, 4, 3, 3, 2, 4, 5, 2, 2, 2, 2]
    among_namesakes = [3, 4, 9, 8, 8, 4, 8, 8, 8, 8, 0]
    assert [int(name[7:]) for name, _ in owners(numbered, keys)] == among_1000
    assert [int(name[7:]) for name, _ in owners(numbered[:10], keys)] == among_10
    namesakes = [("wörker", f"{n:032x}") for n in range(10)]
    assert [int(node, 16) for _, node in owners(namesakes, keys)] == among_namesakes


@settings(max_examples=scaled(400) if NIGHTLY else 30)
@given(
    st.sets(
        st.tuples(st.text("abé", min_size=1, max_size=2), st.text("01", max_size=2)), min_size=1
    ),
    st.text() | st.binary() | st.integers(),
    st.integers(0, 5),
)
def test_owner_has_the_highest_documented_score(members: set[Pair], key: object, skip: int) -> None:
    ranked = sorted(members, key=lambda member: score(*member, key), reverse=True)
    excluded = ranked[: min(skip, len(ranked) - 1)]
    assert owners(members, [key], *excluded, ("aa", "no member")) == [ranked[len(excluded)]]
    assert Rendezvous(sorted(members)).owner(key_bytes(key), members) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(12) if NIGHTLY else 1))
def test_shares_are_even_and_a_new_worker_moves_only_its_own(seed: int) -> None:
    *ten, new = workers(seed, 11)
    keys = [f"user-{n}" if seed % 3 else n for n in range(100_000)]
    before, after = owners(ten, keys), owners([*ten, new], keys)
    shares = Counter(before)
    assert len(shares) == 10
    assert 9500 < min(shares.values()) <= max(shares.values()) < 10_500
    moved = Counter(now for was, now in zip(before, after, strict=True) if was != now)
    assert [*moved] == [new]
    assert moved[new] == pytest.approx(100_000 / 11, rel=0.05)


def test_worker_with_the_same_id_on_another_node_gets_the_same_keys() -> None:
    (name, old), *others = workers(0, 5)
    keys, new = range(2000), (name, NODE)
    before = owners([(name, old), *others], keys)
    both, after = owners([(name, old), new, *others], keys), owners([new, *others], keys)
    assert [x[0] for x in before] == [x[0] for x in both] == [x[0] for x in after]
    assert {(name, old), new} <= {*both}

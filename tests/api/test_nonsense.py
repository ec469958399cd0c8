"""Every public call rejects invalid arguments before it changes anything.

An unchecked argument such as `watch(prefix=b"room")` could close the node at a later join. Each
call must raise a public error that names the argument, and leave both nodes able to communicate.
New public calls are covered too; a new argument name may need a valid value in
`tests/api/nonsense.py`.
"""

from __future__ import annotations

import asyncio
from typing import Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.api.helpers import WAIT_S
from tests.api.nonsense import ASKED, NONSENSE, SOON_S, SPARED, parameters, world
from tests.conftest import NIGHTLY, scaled
from tests.coroutines import async_test
from tests.project.surface import Called

CALLS: Final = {str(called): called for called in ASKED}
CLASSES: Final = sorted({name.partition(".")[0] for name in CALLS})


def nonsense(called: Called, name: str) -> list[str]:
    """Choose invalid values for an argument: all nightly, else a quarter that varies by call."""
    some = NONSENSE if NIGHTLY else list(NONSENSE)[len(str(called) + name) % 4 :: 4]
    return [label for label in some if (name, label) not in SPARED]


@pytest.mark.parametrize("cls", CLASSES)
@async_test
async def test_calls_with_one_invalid_argument_raise_proper_errors(cls: str) -> None:
    complaints: list[str] = []
    async with world() as everybody:
        for called in [called for name, called in CALLS.items() if name.startswith(f"{cls}.")]:
            everybody.patience_s = WAIT_S
            if complaint := await everybody.ask(called, {}):
                complaints.append(f"{called}, with what is right, {complaint}")
            everybody.patience_s = SOON_S
            for name in parameters(called):
                complaints += [
                    f"{called}({name}: {label}) {complaint}"
                    for label in nonsense(called, name)
                    if (complaint := await everybody.ask(called, {name: label}))
                ]
                await everybody.well()
    assert not complaints, "\n".join(complaints)


@async_test
async def test_a_check_that_is_missing_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("crdtpubsub.api.presence.check_prefix", lambda _: None)
    async with world() as everybody:
        complaint = await everybody.ask(CALLS["Node.watch"], {"prefix": "bytes"})
    assert complaint is not None
    assert "raises TypeError" in complaint


@st.composite
def several(draw: st.DrawFn) -> tuple[str, dict[str, str]]:
    """Draw a call and two or more invalid arguments, if the call takes that many."""
    call = draw(st.sampled_from([name for name in CALLS if not name.startswith("Sync")]))
    names = list(parameters(CALLS[call]))
    wrong = draw(st.lists(st.sampled_from(names), min_size=min(2, len(names)), unique=True))
    return call, {name: draw(st.sampled_from(nonsense(CALLS[call], name))) for name in wrong}


def test_several_arguments_that_are_nonsense() -> None:
    """The call also gets all of its other arguments."""
    with asyncio.Runner() as runner:
        everybody = runner.run((context := world()).__aenter__())

        @settings(
            max_examples=scaled(10_000) if NIGHTLY else 50, derandomize=not NIGHTLY, database=None
        )
        @given(several())
        def asked(what: tuple[str, dict[str, str]]) -> None:
            call, wrong = what
            assert runner.run(everybody.ask(CALLS[call], wrong, full=True)) is None
            runner.run(everybody.well())

        try:
            asked()
        finally:
            runner.run(context.__aexit__(None, None, None))

"""Every public call rejects invalid arguments before it changes anything.

An unchecked argument such as `watch(prefix=b"room")` could close the node at a later join. Each
call must raise a public error that names the argument, and leave both nodes able to communicate.
New public calls are covered too; a new argument name may need a valid value in
`tests/robustness/bad_arguments.py`.
"""

import asyncio
import pickle
from typing import Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub import ConfigError, Member
from tests.conftest import NIGHTLY, scaled
from tests.project.surface import Called
from tests.robustness.bad_arguments import (
    ASKED,
    INVALID,
    REFUSED,
    SOON_S,
    SPARED,
    UNKNOWN_NODE,
    parameters,
    world,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

CALLS: Final = {str(called): called for called in ASKED}
CLASSES: Final = sorted({name.partition(".")[0] for name in CALLS})


@pytest.fixture(autouse=True)
def _outside_the_checkout(tmp_path, monkeypatch):
    """Some of the invalid values are valid relative paths for `state_dir`."""
    monkeypatch.chdir(tmp_path)


def invalid_values(called: Called, name: str) -> list[str]:
    """Choose invalid values for an argument: all nightly, else a quarter that varies by call."""
    some = INVALID if NIGHTLY else list(INVALID)[len(str(called) + name) % 4 :: 4]
    return [label for label in some if (name, label) not in SPARED]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "sharded"), [*[(cls, False) for cls in CLASSES], ("Scope", True), ("SyncScope", True)]
)
@async_test
async def test_calls_with_one_invalid_argument_raise_proper_errors(cls: str, sharded: bool) -> None:
    complaints: list[str] = []
    async with world(sharded=sharded) as harness:
        for called in [called for name, called in CALLS.items() if name.startswith(f"{cls}.")]:
            harness.patience_s = WAIT_S
            if complaint := await harness.ask(called, {}):
                complaints.append(f"{called}, with what is right, {complaint}")
            harness.patience_s = SOON_S
            for name in parameters(called):
                complaints += [
                    f"{called}({name}: {label}) {complaint}"
                    for label in invalid_values(called, name)
                    if (complaint := await harness.ask(called, {name: label}))
                ]
                await harness.well()
    assert not complaints, "\n".join(complaints)


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["replace", "merge", "outlives_node", "outlives_drain"])
@async_test
async def test_rejected_call_changes_nothing_with_an_option_that_changes_more(flag: str) -> None:
    cases = [
        (called, name, label)
        for called in ASKED
        if flag in parameters(called)
        for name in parameters(called)
        for label in ("an object", *invalid_values(called, name))
        if name != flag
    ]
    assert cases
    async with world() as harness:
        for called, name, label in cases:
            assert await harness.ask(called, {name: label}, flag=flag) is None, (called, name)
        await harness.well()


@async_test
async def test_rejected_subscribe_and_join_many_keep_the_members() -> None:
    async with nodes(1) as (node,), node.subscribe("room", id="ann") as old:
        for options in ({"meta": object()}, {"meta": "x" * 2**20}, {"meta": 1, "visible": False}):
            with pytest.raises(REFUSED, match=r"meta|cannot pack"):
                await node.subscribe("room", id="ann", replace=True, **options)
        with pytest.raises(REFUSED, match="channel"):
            await node.join_many([(None, old.client)])
        assert (old.client.channels, old.client.pending) == (("room",), 0)


@pytest.mark.parametrize("queue", [None, "workers"])
@async_test
async def test_excluded_member_of_no_node_excludes_nobody(queue: str | None) -> None:
    async with nodes(2) as (here, there), there.subscribe("room", queue=queue) as reader:
        await here.publish("room", 1, exclude=Member("room", "ann", UNKNOWN_NODE))
        assert (await reader.get(timeout=WAIT_S)).data == 1


@pytest.mark.parametrize("call", ["ack", "nack"])
@async_test
async def test_only_the_first_acknowledgement_of_a_job_counts(call: str) -> None:
    async with nodes(1) as (node,), node.subscribe("jobs", queue="g", auto_ack=False) as jobs:
        await node.publish("jobs", 1)
        job = await jobs.get(timeout=WAIT_S)
        with pytest.raises(ConfigError, match="copy of a job"):
            getattr(pickle.loads(pickle.dumps(job)), call)()
        getattr(job, call)()
        job.ack()
        job.nack()
        if call == "nack":
            (await jobs.get(timeout=WAIT_S)).ack()
        await until(lambda: node.stats().counters["jobs_finished"] == 1)
        assert node.stats().counters["jobs_failed"] == (call == "nack")
        assert jobs.client.pending == 0


@pytest.mark.parametrize("label", ["None", "0", "a word", "an object"])
@pytest.mark.parametrize("call", ["client", "subscribe"])
@async_test
async def test_auto_ack_must_be_a_bool(call: str, label: str) -> None:
    async with nodes(1) as (node,):
        with pytest.raises(ConfigError, match="auto_ack"):
            getattr(node, call)("jobs", auto_ack=INVALID[label](None))


@async_test
async def test_missing_check_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("crdtpubsub._api.scope_base.check_prefix", lambda _: None)
    async with world() as harness:
        complaint = await harness.ask(CALLS["Node.watch"], {"prefix": "bytes"})
    assert complaint is not None
    assert "raises TypeError" in complaint


@st.composite
def several(draw: st.DrawFn) -> tuple[str, dict[str, str]]:
    """Draw a call and two or more invalid arguments, if the call takes that many."""
    call = draw(st.sampled_from([name for name in CALLS if not name.startswith("Sync")]))
    names = list(parameters(CALLS[call]))
    wrong = draw(st.lists(st.sampled_from(names), min_size=min(2, len(names)), unique=True))
    return call, {name: draw(st.sampled_from(invalid_values(CALLS[call], name))) for name in wrong}


def test_several_invalid_arguments() -> None:
    """The call also gets all of its other arguments."""
    with asyncio.Runner() as runner:
        harness = runner.run((context := world()).__aenter__())

        @settings(
            max_examples=scaled(2_000) if NIGHTLY else 50, derandomize=not NIGHTLY, database=None
        )
        @given(several())
        def asked(what: tuple[str, dict[str, str]]) -> None:
            call, wrong = what
            assert runner.run(harness.ask(CALLS[call], wrong, full=True)) is None
            runner.run(harness.well())

        try:
            asked()
        finally:
            runner.run(context.__aexit__(None, None, None))

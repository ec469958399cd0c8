"""CLI output to streams that are closed, full, no longer read, or in another encoding."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._util import system
from tests.cli.helpers import COMMAND, ROOT, WITHIN_S, running
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, wait_until
from tests.support.systems import WINDOWS, needs_linux, short_directory

net = pytest.mark.net


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Provide a member of "room" whose name not every terminal can show."""
    with short_directory() as path:
        monkeypatch.setenv(system.RUNTIME_VARIABLE, path)
        with SyncNode(name="one") as node, node.subscribe("room", id="Ann 🐍"):
            yield


def shell(line: str, **env: str) -> tuple[int, str, str]:
    """Run a shell command with buffered output, as most users do."""
    if WINDOWS:
        pytest.skip("Windows has no sh")
    done = subprocess.run(
        ["sh", "-c", line.replace("crdtpubsub", '"$@"'), "sh", *COMMAND],
        cwd=ROOT, env={**os.environ, "PYTHONUNBUFFERED": "", **env},
        capture_output=True, text=True, timeout=WITHIN_S, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout, done.stderr


@pytest.mark.slow
@net
@pytest.mark.parametrize("verb", ["keygen", "--help"])
def test_cli_is_quiet_when_its_reader_closes_the_pipe(verb: str) -> None:
    assert shell(f"(crdtpubsub {verb}; echo $? >&2) | true") == (0, "", "1\n")


@pytest.mark.slow
@net
@needs_linux("/dev/full")
def test_cli_reports_a_full_disk() -> None:
    code, _, err = shell("crdtpubsub keygen > /dev/full")
    assert (code, err) == (1, "crdtpubsub: the output is incomplete: No space left on device\n")


@pytest.mark.slow
@net
@pytest.mark.usefixtures("member")
def test_cli_works_with_closed_stdin_or_stdout() -> None:
    assert shell("crdtpubsub members room >&-") == (0, "", "")
    assert shell("crdtpubsub pub room <&-") == (0, "room: delivered to 1 client\n", "")


@pytest.mark.slow
@net
@pytest.mark.usefixtures("member")
def test_a_name_that_the_locale_cannot_show_is_escaped() -> None:
    code, out, err = shell("crdtpubsub members room", PYTHONIOENCODING="ascii")
    assert (code, err) == (0, "")
    assert out.splitlines()[1].startswith(r"Ann \U0001f40d ")


@net
def test_cli_sub_reports_messages_lost_by_slow_printing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its output goes to a pipe, whose reader sees only some of the messages."""
    with short_directory() as world:
        monkeypatch.setenv(system.RUNTIME_VARIABLE, world)
        with running(world, "sub", "room", "--id", "ann") as sub, SyncNode() as node:
            assert " is in room" in sub.word()
            node.wait_for("room", timeout=WAIT_S)
            for _ in range(20):  # the first fills the pipe, and 16 fit into the queue
                node.publish("room", "x" * 1_000_000)
            wait_until(lambda: node.stats().counters["publications_acknowledged"] == 20)
            for _ in range(2):
                assert len(sub.line()) == 1_000_000
            assert sub.word().endswith(
                "arrive faster than they are printed, and the oldest are dropped"
            )
            _, _, err = sub.end()
            assert err.endswith(" messages were lost\n")


@pytest.mark.slow
@net
def test_cli_sub_takes_only_the_jobs_that_it_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    with short_directory() as world:
        monkeypatch.setenv(system.RUNTIME_VARIABLE, world)
        with (
            running(world, "sub", "jobs", "--queue", "w", "--count", "2") as sub,
            SyncNode() as node,
        ):
            assert " is in jobs" in sub.word()
            node.wait_for("jobs", timeout=WAIT_S)
            with io_thread_busy(node):
                for number in range(10):
                    node.publish_nowait("jobs", number)
            assert [sub.line(), sub.line()] == ["0", "1"]
            assert sub.process.wait(WITHIN_S) == 0
            assert not sub.word()
            with node.subscribe("jobs", queue="w", prefetch=0) as jobs:
                assert [jobs.get(timeout=WAIT_S).data for _ in range(8)] == [*range(2, 10)]


@pytest.mark.slow
@net
@pytest.mark.parametrize(
    ("ending", "exit_code", "printed"), [("count", 0, 1), ("stdout", 1, 0), ("both pipes", 1, 0)]
)
def test_cli_sub_finishes_only_the_jobs_that_it_has_printed(
    ending: str, exit_code: int, printed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The jobs have a key and are in one batch, so they are all queued before the first is read."""
    options = ["--count", "1"] if ending == "count" else []
    with short_directory() as world:
        monkeypatch.setenv(system.RUNTIME_VARIABLE, world)
        with (
            running(world, "sub", "jobs", "--queue", "w", *options, PYTHONUNBUFFERED="") as sub,
            SyncNode() as node,
        ):
            assert " is in jobs" in sub.word()
            node.wait_for("jobs", timeout=WAIT_S)
            stdout, stderr = sub.process.stdout, sub.process.stderr
            assert stdout is not None
            assert stderr is not None
            if ending != "count":
                stdout.close()
            if ending == "both pipes":
                stderr.close()
            with io_thread_busy(node):
                for number in range(10):
                    node.publish_nowait("jobs", number, key="k")
            assert sub.process.wait(WITHIN_S) == exit_code
            with node.subscribe("jobs", queue="w") as successor:
                left = [successor.get(timeout=WAIT_S).data for _ in range(10 - printed)]
            assert left == [*range(printed, 10)]

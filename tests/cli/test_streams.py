"""CLI output to streams that are closed, full, no longer read, or in another encoding."""

import os
import subprocess

import pytest

from crdtpubsub import SyncNode
from tests.cli.helpers import COMMAND, ROOT, WITHIN_S, subscriber
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S
from tests.support.systems import WINDOWS, needs_linux

pytestmark = pytest.mark.net


@pytest.fixture
def member():
    """Provide a member of "room" whose name not every terminal can show."""
    with SyncNode(name="one") as node, node.subscribe("room", id="Ann 🐍"):
        yield


def shell(line, **env):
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
@pytest.mark.parametrize("verb", ["keygen", "--help"])
def test_cli_is_quiet_when_its_reader_closes_the_pipe(verb):
    assert shell(f"(crdtpubsub {verb}; echo $? >&2) | true") == (0, "", "1\n")


@pytest.mark.slow
@needs_linux("/dev/full")
def test_cli_reports_a_full_disk():
    code, _, err = shell("crdtpubsub keygen > /dev/full")
    assert (code, err) == (1, "crdtpubsub: the output is incomplete: No space left on device\n")


@pytest.mark.slow
@pytest.mark.usefixtures("member")
def test_cli_works_with_closed_stdin_or_stdout():
    assert shell("crdtpubsub members room >&-") == (0, "", "")
    assert shell("crdtpubsub pub room <&-") == (0, "room: delivered to 1 client\n", "")


@pytest.mark.slow
@pytest.mark.usefixtures("member")
def test_a_name_that_the_locale_cannot_show_is_escaped():
    code, out, err = shell("crdtpubsub members room", PYTHONIOENCODING="ascii")
    assert (code, err) == (0, "")
    assert out.splitlines()[1].startswith(r"Ann \U0001f40d ")


@pytest.mark.slow
def test_sub_whose_output_is_not_read_reports_losses_and_slows_no_publisher(world):
    with subscriber(world, "room") as sub, SyncNode() as node:
        node.wait_for("room", timeout=WAIT_S)
        for _ in range(80):  # more than any default queue holds
            node.publish("room", "x" * 1_000_000)
        node.flush(timeout=WITHIN_S)
        assert not node.stats().counters.get("waited_for_reader")
        for _ in range(2):
            assert len(sub.line()) == 1_000_000
        assert sub.word().endswith("faster than they are printed, and the oldest are dropped")
        _, _, err = sub.end()
        assert err.endswith(" messages were lost\n")


@pytest.mark.parametrize(
    ("ending", "exit_code", "printed"), [("count", 0, 1), ("stdout", 1, 0), ("both pipes", 1, 0)]
)
def test_sub_finishes_only_the_jobs_that_it_has_printed(ending, exit_code, printed, world):
    """The jobs have a key and are in one batch, so they are all queued before the first is read."""
    options = ["--queue", "w", *(["--count", "1"] if ending == "count" else [])]
    with subscriber(world, "jobs", *options, PYTHONUNBUFFERED="") as sub, SyncNode() as node:
        node.wait_for("jobs", timeout=WAIT_S)
        if ending != "count":
            sub.process.stdout.close()
        if ending == "both pipes":
            sub.process.stderr.close()
        with io_thread_busy(node):
            for number in range(10):
                node.publish_nowait("jobs", number, key="k")
        assert sub.process.wait(WITHIN_S) == exit_code
        with node.subscribe("jobs", queue="w") as successor:
            left = [successor.get(timeout=WAIT_S).data for _ in range(10 - printed)]
        assert left == [*range(printed, 10)]

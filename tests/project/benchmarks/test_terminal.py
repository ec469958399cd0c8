"""What every benchmark has: `--quick` and, on a terminal, progress and a table."""

import json
import os
import re
import subprocess
import sys
from contextlib import suppress

import pytest

from benchmarks import channel_map
from benchmarks.harness.command import Parser
from benchmarks.harness.output import ROOT
from benchmarks.harness.text_table import heading, render
from benchmarks.record import RECORDED


def on_terminal(*arguments, stdout=None):
    """Return what a module writes to its terminal."""
    screen, terminal = os.openpty()
    command = [sys.executable, "-m", *arguments]
    shown = b""
    with subprocess.Popen(command, cwd=ROOT, stdout=stdout or terminal, stderr=terminal) as process:
        os.close(terminal)
        with suppress(OSError):  # how Linux reports the end
            while chunk := os.read(screen, 4096):
                shown += chunk
        os.close(screen)
    assert process.returncode == 0, shown
    return shown.decode()


@pytest.mark.net
@pytest.mark.slow
def test_terminal_shows_progress_and_then_a_table():
    shown = on_terminal("benchmarks.join_visible", "--quick", "--rounds", "2")
    progress, table = shown.split(" \rHow long until")  # the progress is erased first
    assert "run > bare [2/2]" in progress
    assert re.search(r"µs +µs.*seen elsewhere +ours +\d", table, re.DOTALL)
    assert "{" not in shown


@pytest.mark.net
@pytest.mark.slow
def test_files_get_json_lines_beside_a_terminal(tmp_path):
    with (tmp_path / "piped").open("w") as file:
        assert "[2/2]" in on_terminal("benchmarks.channel_map", "--quick", stdout=file)
    shown = on_terminal("benchmarks", "--quick", "channel_map", "--out", tmp_path / "out")
    assert re.search(r"ratio +ratio", shown)
    assert "{" not in shown
    for name in ("piped", "out"):
        cases = [json.loads(x)["case"] for x in (tmp_path / name).read_text("utf-8").splitlines()]
        assert cases == ["100 memberships", "1000 memberships", "growth"]


@pytest.mark.parametrize(
    ("given", "repeat"),
    [("", 3), ("--quick", 1), ("--repeat 2 --quick", 2), ("--quick --repeat 2", 2)],
)
def test_quick_changes_only_the_defaults(given, repeat):
    cli = Parser(channel_map.__name__)
    cli.add_argument("--repeat", type=int, default=3)
    cli.add_argument("--memberships", nargs="+")
    assert cli.parse_args(given.split()).repeat == repeat


def test_names_of_figures_give_their_units():
    assert heading("join_p50_us") == ("join p50", "µs")
    assert heading("confirmed_per_s") == ("confirmed", "1/s")
    assert heading("idle_bytes_per_s_node") == ("idle per node", "bytes/s")
    assert heading("script_cpu_s") == ("script CPU", "s")
    assert heading("false_downs") == ("false downs", "count")


def test_table_shows_losses_and_why_figures_are_missing():
    results = [
        {"system": "a", "numbers": {"took_ms": 1234.5, "lost": 7}},
        {"system": "b", "numbers": {"took_ms": None}, "unfinished": "5 after 60 s"},
        {"system": "c", "reason": "failed: it broke", "failed": True},
    ]
    lines = [{"benchmark": "join", "case": "one", **result} for result in results]
    assert render("How long?", lines, 100).splitlines() == [
        "How long?",
        "",
        "            took   lost",
        "              ms  count",
        "---  -  --------  -----",
        "one  a     1,234      7",
        "one  b  not done      -",
        "",
        "one, b: 5 after 60 s",
        "one, c: failed: it broke",
    ]


def test_recorded_lines_fit_100_columns():
    for path in RECORDED.glob("*.jsonl"):
        lines = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
        assert max(map(len, render("", lines, 100).splitlines())) <= 100, path.name


@pytest.mark.nightly
@pytest.mark.net
def test_receivers_that_meet_late_write_no_warning_over_the_table():
    shown = on_terminal("benchmarks.publish_throughput", "--quick", "--receivers", "4")
    assert "1->4" in shown
    assert "subscribe_skipped" not in shown

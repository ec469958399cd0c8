"""`crdtpubsub top` and `peers` beside real workers, and the layout of `top` in any terminal."""

import html
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._util import system
from crdtpubsub.cli.top_screen import draw, screen
from tests.cli.helpers import COMMAND, ROOT, WITHIN_S, records, run
from tests.project.examples.browser import browser, installed
from tests.support.coroutines import async_test
from tests.support.systems import needs_unix
from tests.support.workers import STUCK, worker

net = pytest.mark.net

HOST = socket.gethostname()[:63]
PICTURES = os.environ.get("CRDTPUBSUB_PICTURES", "")
STYLE = re.compile(r"\x1b\[\d+m")
CLEAR = "\x1b[2J\x1b[H"
BOLD = "\x1b[1m"
RED = "\x1b[31m"
YELLOW = "\x1b[33m"
RESET = "\x1b[0m"


def plain_screen(sample, width, height, **options):
    return [line.plain for line in screen(sample, width, height, **options)]


def command(*arguments):
    return run(os.environ[system.RUNTIME_VARIABLE], *arguments)


def top_json(holds):
    """Return the first update that `holds`: on a busy machine a node may answer too late."""
    deadline = time.monotonic() + WITHIN_S
    while True:
        (sample,) = records(command("top", "--json", "--count", "1", "--every", "0.1"))
        if holds(sample):
            return sample
        assert time.monotonic() < deadline, sample


@contextmanager
def top_in_terminal(width, height, *options):
    """Run `top` in a pty. Yield a function that waits for a screen that matches a pattern."""
    import termios  # noqa: PLC0415 - not on Windows

    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (height, width))
    unread = b""

    def shows(pattern):
        nonlocal unread
        deadline, text = time.monotonic() + WITHIN_S, ""
        while not re.search(pattern, STYLE.sub("", text), re.MULTILINE):
            while CLEAR.encode() not in unread:  # a screen is whole when the next one begins
                left_s = deadline - time.monotonic()
                assert left_s > 0, text
                if select.select([ours], [], [], left_s)[0]:
                    unread += os.read(ours, 65_536)
            drawn, _, unread = unread.partition(CLEAR.encode())
            text = drawn.decode().replace("\r\n", "\n")
            assert text.count("\n") < height
            assert max(map(len, STYLE.sub("", text).split("\n"))) <= width
        return text

    env = {name: value for name, value in os.environ.items() if name != "NO_COLOR"}
    env["TERM"] = "xterm-256color"
    try:
        with subprocess.Popen([*COMMAND, "top", *options], cwd=ROOT, env=env, stdout=theirs) as top:
            try:
                yield shows
            finally:
                top.kill()
    finally:
        os.close(ours)
        os.close(theirs)


@contextmanager
def publishing(node, channel):
    done = threading.Event()

    def publish():
        while not done.wait(0.02):
            node.publish(channel, b"x" * 100)

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.mark.slow
@net
@needs_unix("pseudo-terminals")
def test_top_names_the_worker_that_drops_and_the_one_that_is_stopped(tmp_path):
    with (
        worker(tmp_path / "shop.py", STUCK, "--password=hunter2") as stuck,
        SyncNode(name="sender") as sender,
        publishing(sender, "jobs"),
        top_in_terminal(80, 24, "--every", "0.2") as shows,
    ):
        cause = rf"^pid {stuck.pid} on {re.escape(HOST[:7])}.* drops [\d.]+ messages/s"
        lines = STYLE.sub("", shows(rf"{cause}(.*\n)+jobs +1 +[1-9]")).splitlines()
        assert re.match(r"NODE +STATE +HOST +PID .* IN/S +OUT/S .*DROPS", lines[2])
        assert re.match(rf"stuck +\w+.* {stuck.pid} ", lines[3])  # ahead of `sender`

        sample = top_json(lambda s: s["busiest"] and all(n["bytes_in_per_s"] for n in s["nodes"]))
        nodes = {node["name"]: node for node in sample["nodes"]}
        seen = nodes["stuck"]
        assert (seen["host"], seen["pid"], seen["program"]) == (HOST, stuck.pid, "shop.py")
        assert seen["members"] == 1
        assert min(seen["dropped"], seen["queued_bytes"], seen["bytes_in_per_s"]) > 0
        assert (nodes["sender"]["dropped"], nodes["sender"]["messages_in_per_s"]) == (0, 0)
        assert [(x["scope"], x["channel"]) for x in sample["busiest"]] == [("default", "jobs")]
        listed = command("peers").stdout
        assert re.search(rf"^stuck .* {stuck.pid} +shop.py +\d\S+ +20\S+Z$", listed, re.MULTILINE)
        assert "hunter2" not in f"{sample}{listed}"

        stuck.send_signal(signal.SIGSTOP)
        shows(rf"^stuck .* {stuck.pid} .*not answering$")
        stuck.kill()  # or `sender` would wait for it


@net
def test_expired_message_counts_as_dropped():
    with SyncNode(name="shop") as node, node.subscribe("room") as room:
        node.publish("room", "stale", max_age_s=0.001)
        time.sleep(0.01)
        node.publish("room", "fresh")
        assert room.get(timeout=WITHIN_S).data == "fresh"
        top_json(lambda sample: [x.get("dropped") for x in sample["nodes"]] == [1])


@net
def test_channels_of_streams_share_one_row():
    with SyncNode() as node:
        scope = node.scope("crdtpubsub.streams")
        with (
            scope.subscribe("live:1"),
            scope.subscribe("live:2"),
            publishing(scope, "live:1"),
            publishing(scope, "live:2"),
        ):
            sample = top_json(lambda s: s["busiest"])
    assert [row["channel"] for row in sample["busiest"]] == ["all streams"]


# ---------------------------------------------------------------- layout


def crowded(name, host):
    """Return an update with 40 nodes, of which the last drops messages."""
    figures = ("websockets", "members", "messages_in_per_s", "messages_out_per_s", "bytes_in_per_s")
    node = {
        "name": name, "node": "f" * 32, "state": "alive", "linked": True, "host": host,
        "program": "gunicorn", "version": "0.1.0", "started_at": 0.0, "answered": True,
        "seen_as": {"suspect": 0, "down": 0}, "io_delay_ms": 1234.5,
        "dropped_per_s": 0, "dropped_by_clients_per_s": 0, "expired_per_s": 0,
        **dict.fromkeys((*figures, "bytes_out_per_s", "dropped", "queued_bytes"), 999_600),
    }  # fmt: skip
    nodes = [node | {"pid": 4_000_000 + number} for number in range(40)]
    nodes[-1] |= {"dropped_per_s": 1250, "seen_as": {"suspect": 12, "down": 0}}
    busy = {"scope": "chat", "channel": name, "members": None}
    return {
        "nodes": nodes, "observers": 41, "channels": 20, "memberships": 20, "frames_per_s": 1.0,
        "partitions": [{"words": "web-1 and web-2 cannot reach each other"}],
        "lag_ms": None, "largest": {f"room {number}": 1 for number in range(20)},
        "busiest": [busy | {"messages_per_s": 2**64, "bytes_per_s": 0.4}],
    }  # fmt: skip


def test_busy_and_large_channel_of_a_scope_is_listed_once():
    sample = crowded("lobby", "host") | {"nodes": [], "largest": {"lobby": 3, "quiet": 1}}
    lines = plain_screen(sample, 80, 23, scope="chat")
    assert [line.split()[:2] for line in lines[-2:]] == [["lobby", "(chat)"], ["quiet", "(chat)"]]
    assert "\n".join(lines).count("lobby") == 1


@pytest.mark.parametrize(("width", "height"), [(80, 5), (80, 10), (80, 23), (100, 23), (120, 70)])
def test_screen_fits_and_keeps_the_node_that_drops(width, height):
    sample = crowded("n" * 255, "shop-backend-7d9f8b6c54-x2x7k")
    lines = plain_screen(sample, width, height)
    assert len(lines) <= height
    assert max(map(len, lines)) <= width
    assert {"HOST", "PID", "IN/S", "OUT/S", "DROPS"} <= set(lines[2].split())
    assert re.search(r"suspect 12/41 +shop\S+x2x7k +4000039 .* 1M", lines[3])
    text = "\n".join(lines)
    more = re.search(r"and (\d+) more nodes", text)
    assert len(re.findall(r"x2x7k +40000\d\d", text)) + (int(more[1]) if more else 0) == 40
    if height >= 10:
        assert "x2x7k drops 1.2k messages/s: a peer is not reading" in text
        assert re.search(r"\(chat\) +- +18E +0.4", text)


def test_names_from_other_nodes_stay_text_and_keep_the_width():
    lines = plain_screen(crowded("\u202e界" * 40, "\u2028界" * 40), 80, 23)
    assert all(line.isprintable() for line in lines)
    assert max(len(line) + line.count("界") for line in lines) <= 80
    assert plain_screen(crowded("name", "host"), 2, 1) == ["40"]


@pytest.mark.parametrize("length", [1, 15, 34, 85])
def test_partition_between_wide_names_loses_no_text(length: int) -> None:
    words = f"{'東' * length} and {'西' * length} cannot reach each other"
    sample = crowded("name", "host") | {"partitions": [{"words": words}]}
    shown = "".join(plain_screen(sample, 80, 70))
    assert words.replace(" ", "") in shown.replace(" ", "")


def test_terminal_shows_markup_in_names_as_text(monkeypatch, capsys):
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr(sys.stdout, "fileno", lambda: 1)
    # For an old console of Windows, rich calls the system instead of writing escape sequences.
    monkeypatch.setattr("rich.console.detect_legacy_windows", lambda: False)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: (200, 24))
    draw(crowded("[/b]:cat:\x1b[5m", "[red]host"), "default")
    drawn = capsys.readouterr().out
    assert drawn.startswith(CLEAR)
    assert f"\n{RED}[/b]:cat:\\x1b[5m " in drawn
    assert " [red]host " in drawn


# ---------------------------------------------------------------- the picture

SHOP = """
import os, sys, threading, time
from crdtpubsub import SyncNode

name, channel, per_s, *reads = sys.argv[1:]
os.uname = lambda real=os.uname(): os.uname_result((real[0], os.environ["HOST"], *real[2:]))
with SyncNode(name=name) as node:
    for each in reads:
        client = node.client(max_pending=2000)
        client.join(each.rstrip("!"))
        if not each.endswith("!"):
            threading.Thread(target=lambda c=client: [*(0 for _ in c if 0)], daemon=True).start()
    print("ready", flush=True)
    while not time.sleep(0.05):
        for _ in range(int(per_s) // 20):
            node.publish(channel, "x" * 180)
"""

PAGE = """<meta charset="utf-8"><body style="margin: 0; background: #16181d">
<pre style="margin: 16px; color: #d7dae0; font: 14px/20px 'DejaVu Sans Mono', monospace">{}</pre>"""


@net
@pytest.mark.nightly
@pytest.mark.outside
@pytest.mark.skipif(
    not (PICTURES and installed()), reason="CRDTPUBSUB_PICTURES names no directory for pictures"
)
@needs_unix("pseudo-terminals")
@async_test
async def test_a_picture_of_top(tmp_path, monkeypatch):
    """Five workers with invented host names. One never reads a channel, and one is stopped."""
    with ExitStack() as stack:
        for host, script, *arguments in (
            ("web-1", "shop.py", "shop-a", "orders", "200", "prices", "chat"),
            ("web-1", "shop.py", "shop-b", "chat", "40", "prices!", "chat"),
            ("web-2", "feed.py", "feed", "prices", "1000"),
            ("web-2", "billing.py", "billing", "invoices", "20", "orders"),
            ("web-2", "mailer.py", "mailer", "chat", "0", "mail"),
        ):
            monkeypatch.setenv("HOST", host)
            last = stack.enter_context(worker(tmp_path / script, SHOP, *arguments))
        with top_in_terminal(120, 24) as shows:
            shows("too slowly")
            last.send_signal(signal.SIGSTOP)
            text = html.escape(shows(r"^mailer +(\w{8} +)?down  .*not answering$"))
    styles = {BOLD: "font-weight: bold", RED: "color: #ff7b72", YELLOW: "color: #e3b341"}
    for escape, style in styles.items():
        text = text.replace(escape, f'<span style="{style}">')
    async with browser() as chromium:
        tab = await chromium.tab("about:blank")
        await tab.size(width=1044, height=32 + 20 * text.count("\n"))
        page = quote(PAGE.format(text.replace(RESET, "</span>")))
        await tab.eval(f"document.write(decodeURIComponent('{page}'))")
        await tab.picture(Path(PICTURES, "top.png"))

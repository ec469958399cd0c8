"""How `pub` and `request` read stdin: lines, encodings and the size limit."""

import os
import subprocess

import pytest

from crdtpubsub import ConfigError, SyncNode
from crdtpubsub._util import system
from crdtpubsub.cli import stdin
from tests.cli.helpers import COMMAND, ROOT, WITHIN_S, records, run
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net

MIB = 2**20


def type_in(monkeypatch, *parts):
    unread = iter(parts)
    monkeypatch.setattr(system, "read_stdin", lambda _size: next(unread, b""))


async def lines_of(monkeypatch, *parts):
    type_in(monkeypatch, *parts)
    return [line async for line in stdin.lines()]


@pytest.fixture
def room():
    with SyncNode() as node, node.subscribe("room") as messages:
        yield lambda count: [messages.get(timeout=WAIT_S).data for _ in range(count)]


def test_lines_arrive_in_order_and_as_text(world, room):
    """A byte-order mark is no part of the first message, and UTF-16 does not travel as bytes."""
    lines = [f"größe {n}" for n in range(700)]
    done = run(world, "pub", "room", "--lines", stdin="\r\n".join(lines).encode("utf-16"))
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "published 700 messages to room, 0 refused by a node\n"
    assert room(700) == lines


@pytest.mark.parametrize(
    ("lines", "code", "why"),
    [
        (b'[1]\n\n2\n{a}\n4\n', 2, "line 4: --parse needs JSON: Expecting property name"),
        (b"[1]\n2\n\xff\n", 2, "line 3: --parse needs JSON, got data that is not UTF-8"),
        (b"[1]\n2\n18446744073709551616\n", 1, "line 3: cannot pack int: "),
        (b"\xff\xfe[\x001\x00]\x00\n\x002\x00\n\x003", 2, "line 3: stdin is not valid UTF-16"),
    ],
    ids=["no JSON", "no text", "no payload", "no UTF-16"],
)  # fmt: skip
def test_first_line_that_cannot_be_published_is_named(world, room, monkeypatch, lines, code, why):
    type_in(monkeypatch, lines)
    done = run(world, "pub", "room", "--lines", "--parse", "--json")
    assert done.returncode == code
    assert done.stderr.startswith(f"crdtpubsub: pub: {why}")
    assert done.stderr.endswith("; only the lines before it were published\n")
    assert records(done) == [{"channel": "room", "published": 2, "refused": 0}]
    assert room(2) == [[1], 2]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"], ids=["LF", "CR LF", "CR"])
@async_test
async def test_lines_end_alike_wherever_the_input_is_cut(end, encoding, monkeypatch):
    data = f"größe{end}{end}\ufeffjoined file{end}last{end}".encode(encoding)
    for size in range(1, len(data) + 1):
        parts = [data[at : at + size] for at in range(0, len(data), size)]
        lines = [line.decode() for line in await lines_of(monkeypatch, *parts)]
        assert lines == ["größe", "", "joined file", "last"], size


@pytest.mark.parametrize(
    ("data", "lines"),
    [
        (b"", []),
        (b"a", [b"a"]),
        (b"caf\xe9\n", [b"caf\xe9"]),
        (b"a\0\n", [b"a\0"]),
        (b"abc\0\nde\0\n", [b"abc\0", b"de\0"]),
        ("\ufeff東 is east".encode("utf-16-le"), ["東 is east".encode()]),
        (b"\xef\xbb\xbfa\0b\n", [b"a\0b"]),
        ("größe".encode("utf-16-be"), ["größe".encode()]),
        ("a 東\r\nb".encode("utf-16-le"), ["a 東".encode(), b"b"]),
    ],
)
@async_test
async def test_first_bytes_select_the_encoding(data, lines, monkeypatch):
    assert await lines_of(monkeypatch, data) == lines


@pytest.mark.parametrize("data", [b"a\0b\0 and more", bytes(3) + b"a and more!!"])
@async_test
async def test_input_that_is_invalid_in_its_encoding_is_rejected(data, monkeypatch):
    with pytest.raises(ConfigError, match=r"^stdin is not valid UTF-\d\d-[LB]E: \w"):
        await lines_of(monkeypatch, data)


@pytest.mark.usefixtures("room")
@pytest.mark.parametrize(
    ("words", "limit_mib"), [("pub", 16), ("pub --lines", 16), ("pub --parse", 96), ("request", 16)]
)
def test_oversized_input_is_rejected_before_its_end(words, limit_mib, tmp_path):
    with (tmp_path / "input").open("w+b", 0) as file:
        file.write(b"text" * MIB)
        file.truncate(128 * MIB)
        file.seek(0)
        ran = subprocess.run(
            [*COMMAND, *words.split(), "room", f"--timeout={WAIT_S}"],
            stdin=file, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert (ran.returncode, file.tell() // MIB) == (1, limit_mib), ran.stderr
    assert f"the limit is {limit_mib * MIB}" in ran.stderr


@needs_unix("pseudo-terminals")
def test_pub_on_a_terminal_prints_an_eof_hint(room):
    """Without a hint the command would seem to hang."""
    terminal, keyboard = os.openpty()
    pipes = {"stdin": keyboard, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*COMMAND, "pub", "room"], cwd=ROOT, text=True, **pipes) as pub:
        assert "Ctrl-D" in pub.stderr.readline()
        os.write(terminal, b"hello\n\x04")
        assert room(1) == ["hello\n"]
        assert pub.wait(timeout=WITHIN_S) == 0
    os.close(terminal)
    os.close(keyboard)

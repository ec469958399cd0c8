"""The nodes send the records that the golden traces show."""

from difflib import unified_diff
from pathlib import Path

import pytest
from msgspec.structs import replace

from crdtpubsub._protocol.wire import encode
from crdtpubsub._protocol.wire.messages import LoanReport
from tests.protocol.traces.script import TRACES, run_script

HERE = Path(__file__).parent


def difference(path):
    """Return a diff from the stored trace to the current one, which is empty if they are equal."""
    stored = path.read_text("utf-8")
    current = run_script(stored)
    lines = unified_diff(stored.splitlines(), current.splitlines(), path.name, "now", lineterm="")
    return "\n".join(lines)


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_trace_is_unchanged(path):
    if diff := difference(path):
        advice = "If this change is intended, run `python -m tests.protocol.traces`."
        pytest.fail(f"{diff}\n\n{advice}", pytrace=False)


def test_changed_record_shows_as_a_readable_diff(monkeypatch):
    pack_fields = encode.pack_fields

    def encode_with_bug(record):
        if isinstance(record, LoanReport) and record.returned:
            record = replace(record, returned=(), stopped=record.returned)
        return pack_fields(record)

    monkeypatch.setattr(encode, "pack_fields", encode_with_bug)
    lines = difference(HERE / "recall.txt").splitlines()
    assert any(line.startswith("-") and 'returned=["next"]' in line for line in lines)
    assert any(line.startswith("+") and 'stopped=["next"]' in line for line in lines)


def test_protocol_page_links_to_each_trace():
    page = (HERE.parents[2] / "docs" / "dev" / "protocol.md").read_text("utf-8")
    assert [path.name for path in TRACES if f"traces/{path.name})" not in page] == []

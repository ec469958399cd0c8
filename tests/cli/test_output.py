"""Tables and progress bars: plain text in a pipe, and drawn on a terminal."""

import sys

import pytest

from crdtpubsub.cli.output import BORDERED_ROWS_MAX, printable, table
from crdtpubsub.cli.progress import Bar


@pytest.fixture
def print_to_terminal(monkeypatch, capsys):
    def print_table(rows, width=80):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setenv("TERM", "xterm-256color")
        monkeypatch.setenv("COLUMNS", str(width))
        table(("name", "n"), rows)
        return capsys.readouterr().out

    return print_table


def test_table_aligns_the_column_behind_wide_names(capsys):
    table(["name", "n"], [["東京都", 1], ["a", 2]])
    assert capsys.readouterr().out == "NAME    N\n東京都  1\na       2\n"


def test_pipe_gets_plain_text_even_if_colours_are_forced(monkeypatch, capsys):
    monkeypatch.setenv("FORCE_COLOR", "1")
    table(["name", "n"], [["[bold]x", ""]])
    assert capsys.readouterr().out == "NAME     N\n[bold]x\n"


def test_terminal_shows_markup_and_control_characters_as_text(print_to_terminal):
    drawn = print_to_terminal([("[bold]x[/bold] [/] :cat: \x1b[2J\r", 1)])
    assert "│ [bold]x[/bold] [/] :cat: \\x1b[2J\\r │ 1 │" in drawn


@pytest.mark.parametrize("width", [20, *range(26, 34)])
def test_value_is_never_cut_or_folded(width, print_to_terminal):
    name = "東京 " * 4 + "x"
    assert name in print_to_terminal([(name, 1)], width)


def test_long_table_has_no_borders(print_to_terminal):
    drawn = print_to_terminal([("a", 1)] * (BORDERED_ROWS_MAX + 1))
    assert drawn == "NAME  N\n" + "a     1\n" * (BORDERED_ROWS_MAX + 1)


def test_control_characters_are_escaped_for_terminals():
    assert printable("plain ünï") == "plain ünï"
    assert printable("\x1b[2J\n") == "\\x1b[2J\\n"
    assert printable({"k": b"\x00"}) == '{"k": {"base64": "AA=="}}'


@pytest.mark.parametrize("total", [200, None])
def test_progress_bar_is_on_stderr_of_a_terminal_only(total, monkeypatch, capsys):
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with Bar("worlds", total) as bar:
        bar.at(100)
    said = capsys.readouterr()
    assert said.out == ""
    assert "100" in said.err
    assert "worlds" in said.err
    assert ("/200" in said.err) == (total is not None)
    assert "\x1b[K" in said.err or "\x1b[2K" in said.err  # it is gone at the end


def test_no_progress_bar_without_a_terminal_or_with_quiet(monkeypatch, capsys):
    with Bar("worlds", 200) as bar:
        bar.at(100)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    with Bar("worlds", 200, quiet=True) as bar:
        bar.at(100)
    assert capsys.readouterr() == ("", "")

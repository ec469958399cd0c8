"""Tables and progress bars: plain text in a pipe, and drawn on a terminal."""

import sys

import pytest

from crdtpubsub.cli.output import table
from crdtpubsub.cli.progress import Bar


@pytest.fixture
def print_to_terminal(monkeypatch, capsys):
    def print_table(rows):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setenv("TERM", "xterm-256color")
        monkeypatch.setenv("COLUMNS", "80")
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

"""A presence board in the terminal: who is where, and what they are doing, live.

    .venv/bin/python examples/presence_board.py --name Ann --place office

Start it in several terminals. What you type becomes your status; `/go kitchen` moves you, `/quit`
or Ctrl-C leaves. A place is a channel, a person is a member of it, and the status is in the
member's metadata. In a Unix terminal, the board is redrawn in place; otherwise each change prints
it again.
"""

import argparse
import asyncio
import codecs
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from crdtpubsub import Change, Client, Member, Node, Snapshot
from crdtpubsub.names import quote, unquote

if sys.platform != "win32":
    import termios
    import tty

PLACES = "place/"


class Board:
    """Keeps the list of people up to date with the changes from `watch`."""

    def __init__(self) -> None:
        self.people: dict[tuple[str, str, str], Member] = {}
        self.news = ""

    def take(self, item: Snapshot | Change) -> None:
        if isinstance(item, Snapshot):
            self.people = {key(member): member for member in item.members}
            return
        for member in item.left:
            self.people.pop(key(member), None)
        for member in (*item.joined, *item.updated):
            self.people[key(member)] = member
        reasons = {"node_down": "cannot be reached any more", "node_up": "can be reached"}
        self.news = "; ".join(
            f"{said(member, 'name')} {reasons.get(item.cause, word)} {place(member)}".rstrip()
            for word, members in (("left", item.left), ("is in", item.joined))
            for member in members
        )

    def rows(self) -> list[tuple[str, str, str]]:
        """Return the rows of the table: place, name, status."""
        return sorted((place(m), said(m, "name"), said(m, "status")) for m in self.people.values())


def key(member: Member) -> tuple[str, str, str]:
    return member.node, member.id, member.channel


def place(member: Member) -> str:
    return printable(unquote(member.channel).removeprefix(PLACES))


def said(member: Member, what: str) -> str:
    """Return a value of the metadata, which can be anything, as text."""
    meta = member.meta
    return printable(str(meta.get(what, ""))) if isinstance(meta, dict) else ""


def printable(text: str) -> str:
    """Replace control characters, which a terminal would obey."""
    return "".join(char if char.isprintable() else "?" for char in text)


class Plain:
    """Prints the board after each change."""

    def show(self, board: Board, _typed: str) -> None:
        if board.news:
            print(f"* {board.news}")
        for where, name, status in board.rows():
            print(f"{where:<12} {name:<12} {status}".rstrip())
        print(flush=True)


class Drawn:
    """Redraws the board in place, above the line that is being typed."""

    def __init__(self, live: Live) -> None:
        self.live = live

    def show(self, board: Board, typed: str) -> None:
        table = Table("where", "who", "status", expand=True, header_style="bold")
        for row in board.rows():
            table.add_row(*map(Text, row))  # `Text` shows markup as it is
        line = Text(f"your status> {typed}█", style="bold green")
        hint = Text(board.news or "/go PLACE moves you, /quit leaves", style="dim")
        self.live.update(Group(table, hint, line), refresh=True)


@contextmanager
def screen(*, plain: bool) -> Iterator[Plain | Drawn]:
    """Choose how to show the board, and restore the terminal at the end."""
    drawn = not plain and sys.stdin.isatty() and sys.stdout.isatty()
    if sys.platform != "win32" and drawn:
        before = termios.tcgetattr(sys.stdin)
        try:
            tty.setcbreak(sys.stdin)  # each key at once, without echo
            with Live(console=Console(), screen=True, auto_refresh=False) as live:
                yield Drawn(live)
        finally:
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
    else:
        yield Plain()


async def keys() -> AsyncIterator[str]:
    """Yield each typed character from a terminal, a pipe or a file."""
    loop, typed = asyncio.get_running_loop(), asyncio.Queue[bytes]()

    def read() -> None:
        data = b"?"
        while data:
            data = os.read(0, 1024)
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(typed.put_nowait, data)

    threading.Thread(target=read, daemon=True).start()
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    while data := await typed.get():
        for char in decoder.decode(data):
            yield char


async def main(args: argparse.Namespace) -> None:
    me = {"name": args.name, "status": args.status}
    board, typed = Board(), ""
    if sys.platform != "win32" and (task := asyncio.current_task()):
        # The handler of `asyncio.run` can miss a Ctrl-C that comes just as the loop falls asleep.
        asyncio.get_running_loop().add_signal_handler(signal.SIGINT, task.cancel)
    async with Node.from_env(name=args.name, cluster="presence-board") as node:
        client = node.client()
        await client.join(quote(PLACES + args.place), meta=me)
        with screen(plain=args.plain) as shown:

            async def watch() -> None:
                async for item in node.watch(prefix=PLACES):
                    board.take(item)
                    shown.show(board, typed)

            watcher = asyncio.create_task(watch())
            async for key in keys():
                if key not in "\r\n":
                    typed = typed[:-1] if key in "\x7f\b" else typed + printable(key)
                elif typed == "/quit":
                    break
                else:
                    await do(client, typed.strip(), me)
                    typed = ""
                if isinstance(shown, Drawn):
                    shown.show(board, typed)
            else:
                await watcher  # the input is at its end: only show the board
            watcher.cancel()


async def do(client: Client, line: str, me: dict[str, str]) -> None:
    """Move to another place, or change the status, which others see as an update."""
    if line.startswith("/go "):
        for channel in client.channels:
            await client.leave(channel)
        await client.join(quote(PLACES + line.removeprefix("/go ").strip()[:40]), meta=me)
    else:
        me["status"] = line[:200]
        for channel in client.channels:
            await client.update(channel, meta={"status": me["status"]}, merge=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="A presence board: who is where, live.")
    parser.add_argument("--name", default=os.environ.get("USER", "somebody"))
    parser.add_argument("--place", default="office")
    parser.add_argument("--status", default="")
    parser.add_argument("--plain", action="store_true", help="print, do not redraw")
    with suppress(KeyboardInterrupt, asyncio.CancelledError):
        asyncio.run(main(parser.parse_args()))

"""Write the tables of docs/reference/: the API summary, the settings, the commands and the limits.

python docs/generate_reference.py            # write the pages
python docs/generate_reference.py --check    # exit 1 if a page differs from the code
"""

from __future__ import annotations

import argparse
import inspect
import re
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import yaml

from crdtpubsub import LIMITS, Config
from crdtpubsub.cli.__main__ import _parser as command_line
from crdtpubsub.cli.options import EXITS
from crdtpubsub.engine.legacy.confirmed_sender import OPEN_MAX
from crdtpubsub.engine.messaging.routes import Router
from crdtpubsub.runtime.clients.watchers import CHANGES_MAX, ROWS_MAX
from crdtpubsub.runtime.reports.notices import FEED_MAX
from crdtpubsub.transport.options import FDS_PER_LINK
from crdtpubsub.wire import limits

PAGES: Final = Path(__file__).resolve().parent / "reference"
TOO_LARGE: Final = "`PayloadTooLargeError`"
EXCESS: Final = ", plus one message and those in flight"
BUFFER_FULL: Final = "callers wait; messages for a stalled node are refused (`Refused`)"
SECTION: Final = re.compile(r"^([A-Z][\w ]*):\n((?:    .*\n)+)", re.MULTILINE)
ENTRY: Final = re.compile(r"^    (\w+(?:, \w+)*):(.*(?:\n     .*)*)", re.MULTILINE)
LISTED_PAGE: Final = re.compile(r"^\| \[.+?\]\((.+?)\)", re.MULTILINE)
HEADING_OR_DIRECTIVE: Final = re.compile(r"^# (.+)|^::: (.+)\n((?:    .*\n)*)", re.MULTILINE)


def main() -> int:
    """Write the pages, or compare them."""
    cli = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    cli.add_argument("--check", action="store_true", help="write nothing; exit 1 on a difference")
    check = cli.parse_args().check
    differ = []
    for name, page in PAGE_OF.items():
        path, text = PAGES / f"{name}.md", "\n".join(page()).rstrip() + "\n"
        if not path.exists() or path.read_text("utf-8") != text:
            differ.append(path.name)
            if not check:
                path.write_text(text, "utf-8")
    if differ:
        sys.stdout.write(f"{'differ from the code' if check else 'written'}: {', '.join(differ)}\n")
    return int(check and bool(differ))


def summary() -> Iterator[str]:
    """The names on the pages that api.md lists, for readers without the site."""
    yield from heading(
        "API summary",
        "Each public name, with the first line of its docstring. The site's [API](api.md) pages\n"
        "and `help(crdtpubsub.Node.publish)` also explain arguments, fields and errors.",
    )[:-1]
    names = LISTED_PAGE.findall((PAGES / "api.md").read_text("utf-8"))
    pages = "".join((PAGES / name).read_text("utf-8") for name in names)
    for title, path, block in HEADING_OR_DIRECTIVE.findall(pages):
        if title:
            yield from ["", f"## {title}", ""]
            continue
        value = resolve_name(path)
        yield f"- {summary_line(path.removeprefix('crdtpubsub.'), value)}"
        options = yaml.safe_load(block)["options"] if block else {}
        for name in method_names(value, options):
            yield f"    - {summary_line(name, getattr(value, name))}"


def method_names(cls: object, options: dict[str, Any]) -> list[str]:
    """The public methods and properties that mkdocstrings shows with these options."""
    if not inspect.isclass(cls) or "members" in options:
        return options.get("members") or []
    bases = cls.__mro__ if options.get("inherited_members", True) else [cls]
    names = {
        name
        for base in bases
        if base.__module__.startswith("crdtpubsub")
        for name, member in vars(base).items()
        if inspect.isfunction(member) or isinstance(member, property | classmethod | staticmethod)
        if not (member.__doc__ or "").startswith("See python-socketio")
    }
    return sorted(name for name in names if not name.startswith("_"))


def summary_line(name: str, value: Any) -> str:
    """A name, its parameters if it is a function, and the first line of its docstring."""
    if inspect.isroutine(value):
        parameters = [
            parameter.replace(annotation=parameter.empty)
            for parameter in inspect.signature(value).parameters.values()
            if parameter.name != "self" and not parameter.name.startswith("_")
        ]
        name = (
            f"{'await ' * inspect.iscoroutinefunction(value)}{name}{inspect.Signature(parameters)}"
        )
    elif not (inspect.isclass(value) or isinstance(value, property)):
        return f"`{name}`"  # a constant or an alias has only the docstring of its type
    first_line = (inspect.getdoc(value) or "").partition("\n")[0]
    return f"`{name}`: {first_line}"


def config() -> Iterator[str]:
    """The settings, with defaults, in the groups of the docstring."""
    defaults = {field.name: field.default for field in fields(Config)}
    docstring = f"{inspect.getdoc(Config)}\n"
    yield from heading("Settings", SECTION.split(docstring)[0].rstrip())
    for title, entries in SECTION.findall(docstring):
        if title == "Raises":
            continue
        yield from [f"## {title}", "", "| setting | default | meaning |", "|---|---|---|"]
        for given, text in ENTRY.findall(entries):
            names = "<br>".join(f"`{name}`" for name in given.split(", "))
            values = "<br>".join(written(defaults[name]) for name in given.split(", "))
            yield f"| {names} | {values} | {' '.join(text.split())} |"
        yield ""


def written(value: float) -> str:
    """A default as people read it."""
    if isinstance(value, int) and value >= 2**16 and value % 1024 == 0:
        return f"{value // 2**20} MiB" if value % 2**20 == 0 else f"{value // 1024} KiB"
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def cli() -> Iterator[str]:
    """Every verb with its options and examples."""
    parser = command_line()
    yield from heading(
        "Command line", "`crdtpubsub COMMAND`, or `python -m crdtpubsub.cli COMMAND`."
    )
    yield from (
        "Results go to stdout, everything else to stderr. With `--json`, each line is an object.",
        f"{EXITS[0].upper()}{EXITS[1:]}.",
        "On SIGTERM, SIGHUP or Ctrl-C, the command's node leaves the cluster gracefully.",
        "",
    )
    (verbs,) = [a for a in parser._actions if isinstance(a, argparse._SubParsersAction)]
    summaries = {action.dest: action.help for action in verbs._choices_actions}
    yield from ["| command | what it does |", "|---|---|"]
    yield from [f"| [`{verb}`](#{verb}) | {summaries[verb]} |" for verb in verbs.choices]
    shared: dict[str, argparse.Action] = {}
    for verb, sub in verbs.choices.items():
        groups = {group.title: group for group in sub._action_groups}
        joining = groups.get("joining")
        own = [
            action
            for action in sub._actions
            if action.dest != "help" and (joining is None or action not in joining._group_actions)
        ]
        if joining is not None:
            shared = {action.dest: action for action in joining._group_actions}
        yield from ["", f"## {verb}", "", " ".join((sub.description or "").split()), ""]
        if own:
            yield from ["| option | meaning |", "|---|---|", *map(option, own), ""]
        if joining:
            yield from ["Accepts the [cluster options](#how-to-join-a-cluster).", ""]
        examples = re.findall(r"^  (crdtpubsub .*)$", sub.epilog or "", re.MULTILINE)
        yield from ["```sh", *examples, "```"]
    yield from ["", "## How to join a cluster", ""]
    yield "Without these options, a command joins the nodes of this user on this host. Omitted"
    yield "options are read from [environment variables](../deployment.md#environment-variables)."
    yield from ["", "| option | meaning |", "|---|---|", *map(option, shared.values())]


def option(action: argparse.Action) -> str:
    """A row for one option or argument."""
    metavar = str(action.metavar or action.dest.upper())
    names = ", ".join(action.option_strings) or metavar
    value = f" {metavar}" if action.option_strings and action.nargs != 0 else ""
    text = re.sub(r"%\(default\)s", str(action.default), action.help or "").replace("%%", "%")
    return f"| `{names}{value}` | {' '.join(text.split())} |"


def limits_page() -> Iterator[str]:
    """Each bounded queue and table, and what happens at its limit."""
    yield from heading("Limits", "Every queue and table is bounded.")
    default = Config()
    mib = 2**20
    rows = {
        "Data": [
            ("`data` of a message", f"{limits.PAYLOAD_BYTES_MAX // mib} MiB packed", TOO_LARGE),
            ("`meta` of a member", f"{limits.META_BYTES_MAX:,} bytes packed", TOO_LARGE),
            (
                "`headers` of a message",
                f"{limits.HEADERS_MAX} pairs; each string {limits.HEADER_TEXT_BYTES_MAX:,} bytes",
                "`ConfigError`",
            ),
            (
                "name of a channel, client, queue group, node, scope or cluster",
                "1 to 255 bytes of UTF-8, no control characters",
                "`InvalidNameError`",
            ),
            ("name of an election", "1 to 246 bytes, after `election:`", "`InvalidNameError`"),
            (
                "scopes open on a node",
                f"{limits.SCOPES_MAX - 1} besides the default scope; a sharded one counts as two",
                "`ConfigError`",
            ),
        ],
        "Queues": [
            (
                "queue of a client",
                "`max_pending_bytes`, `max_pending`",
                "the `overflow` policy applies; `SlowConsumer`",
            ),
            (
                "messages to one node",
                f"{default.outbox_bytes_max // mib} MiB (`Config.outbox_bytes_max`){EXCESS}",
                BUFFER_FULL,
            ),
            (
                "messages to all nodes",
                f"{default.outboxes_bytes_max // mib} MiB (`Config.outboxes_bytes_max`){EXCESS}",
                BUFFER_FULL,
            ),
            (
                "unacknowledged confirmed messages, requests and replies to a node before 0.3",
                f"{OPEN_MAX:,}, or `Config.outbox_bytes_max` bytes",
                "`QueueFullError`",
            ),
            (
                "changes for a `watch`",
                f"{CHANGES_MAX:,}, or {ROWS_MAX:,} members",
                "a fresh `Snapshot`; `SlowWatcher`",
            ),
            (
                "channels whose receivers a publisher has cached",
                f"{Router.ROUTES_MAX:,} in a scope, at about 1.5 KB each",
                "the cache is cleared",
            ),
            ("events for an iterator", f"{FEED_MAX:,}", "the oldest are dropped; `Missed`"),
        ],
        "The cluster": [
            (
                "known nodes",
                f"{default.peers_max:,} (`Config.peers_max`)",
                "the node that is hidden the longest is evicted, or the new node is rejected",
            ),
            (
                "members of one node in a scope",
                f"{default.owner_members_max:,} (`Config.owner_members_max`)",
                "the batch of joins that reaches the limit is accepted, and later ones are ignored",
            ),
            (
                "connections",
                f"open files, {FDS_PER_LINK} for each node",
                "no peer is dialled, and the newest incoming connections are closed",
            ),
        ],
    }
    for title, lines in rows.items():
        yield from [f"## {title}", "", "| resource | limit | at the limit |", "|---|---|---|"]
        yield from [f"| {what} | {limit} | {then} |" for what, limit, then in lines]
        yield ""
    yield from ["## Reported limits", ""]
    yield "`Node.events` reports these as `LimitReached`. `Node.stats` counts them by this name."
    yield from ["", "| limit | what happens, and what to do |", "|---|---|"]
    yield from [f"| `{name}` | {text} |" for name, text in LIMITS.items()]


def heading(title: str, text: str) -> list[str]:
    """The top of a page."""
    made = "<!-- Generated by docs/generate_reference.py. Edit the code, and run that. -->"
    return [f"# {title}", "", made, "", text, ""]


PAGE_OF: Final = {"summary": summary, "config": config, "cli": cli, "limits": limits_page}


if __name__ == "__main__":
    sys.exit(main())

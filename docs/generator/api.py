"""The pages of the API reference, from the docstrings.

Griffe reads the source and parses the docstrings. Its renderer, griffe2md, does not fit: it links
to private module paths and only within one page, with anchors that GitHub does not create. It also
omits `async`, and formats signatures only if Ruff or Black is installed.
"""

import logging
import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import griffe

from generator.api_contents import CONSTRUCTED, ONLY_MEMBERS, OVERVIEW, PAGES, Page
from generator.markdown import anchor, heading, paragraph
from generator.signatures import Signatures
from generator.tables import setting_anchors

ROOT: Final = Path(__file__).resolve().parents[2]
INTERNAL: Final = ("Use `", "Created by", "See python-socketio")
"""Docstring prefixes of the constructors and methods that users do not call."""
SAME_AS_TWIN: Final = re.compile(r"(Blocking version of|See) `[\w.]+`\.")
ASYNC_NAME: Final = {"__next__": "__anext__"}
CODE_SPAN: Final = re.compile(r"(?<!\[)`([^`]+)`")
MODULE_OR_ARGUMENTS: Final = re.compile(r"^crdtpubsub\.([a-z]+\.)?|\([^()]*\)$")
BLOCK: Final = re.compile(r"^```.*?^```|^\S.*?(?=\n\n|\n```|\Z)", re.DOTALL | re.MULTILINE)
LIST_ITEM: Final = re.compile(r"^(- |\d+\. )(.*(?:\n .*)*)", re.MULTILINE)


@dataclass
class Entry:
    """A name with a heading of its own.

    Attributes:
        name: the heading, such as `Node` or `Node.publish`.
        value: what Griffe knows about it.
        module: the module to import it from, unless that is `crdtpubsub` or it is a member.
        members: the members that follow it, under headings of their own.
        shared: name of each other member -> the entry of another class that describes it.
        item_type: for a member of a generic base, what its class puts in the place of `Item`.
    """

    name: str
    value: griffe.Object
    module: str = ""
    members: list[Entry] = field(default_factory=list)
    shared: dict[str, str] = field(default_factory=dict)
    item_type: str = ""


def pages() -> dict[str, Iterator[str]]:
    """The lines of each page, by its path in docs/reference/."""
    package = load_package()
    entries = {page: [entry_of(package, path) for path in page.names.split()] for page in PAGES}
    by_name = {entry.name: entry for listed in entries.values() for entry in listed}
    for entry in by_name.values():
        if entry.value.is_class:
            add_members(entry, by_name)
    targets = link_targets(entries)
    signatures = Signatures(package, targets)
    result = {"api.md": overview(entries, targets)}
    for page, listed in entries.items():
        result[page.path] = PageWriter(page, targets, signatures).lines(listed)
    return result


def load_package() -> griffe.Module:
    """Read the source. From then on, a docstring that names an unknown argument is an error."""

    def raise_warning(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            raise ValueError(record.getMessage())
        return True

    logging.getLogger("griffe").addFilter(raise_warning)
    return griffe.load(
        "crdtpubsub",
        search_paths=[ROOT],
        allow_inspection=False,
        docstring_parser="google",
        docstring_options={
            "returns_multiple_items": False,
            "returns_named_value": False,
            "warn_missing_types": False,
        },
    )


def entry_of(package: griffe.Module, path: str) -> Entry:
    """The entry for a path of `Page.names`, without its members."""
    module, _, name = path.rpartition(".")
    if module.islower():
        return Entry(name, package[path], f"crdtpubsub.{module}")
    return Entry(path, package[path])


def add_members(entry: Entry, by_name: dict[str, Entry]) -> None:
    """Give each member of a class a heading, unless another entry already describes it."""
    cls = entry.value
    twin = by_name.get(entry.name.removeprefix("Sync")) if entry.name.startswith("Sync") else None
    bases = [by_name[base.name] for base in cls.mro() if base.name in by_name]
    item_type = "".join(str(x.slice) for x in cls.bases if isinstance(x, griffe.ExprSubscript))
    fields = described_fields(cls)
    names = ONLY_MEMBERS[entry.name].split() if entry.name in ONLY_MEMBERS else cls.all_members
    for name in names:
        member = cls.all_members[name]
        is_private = name.startswith("_") and name not in {"__anext__", "__next__"}
        if is_private or name in fields or not text_of(member) or is_internal(member):
            continue
        is_inherited = name not in cls.members
        twin_name = ASYNC_NAME.get(name, name)
        if twin and repeats(member, twin.value.all_members[twin_name]):
            entry.shared[name] = f"{twin.name}.{twin_name}"
        elif is_inherited and f"Node.{name}" in by_name and entry.name in {"Node", "Scope"}:
            entry.shared[name] = f"Node.{name}"
        elif is_inherited and bases:
            entry.shared[name] = f"{bases[0].name}.{name}"
        else:
            entry.members.append(Entry(f"{entry.name}.{name}", member, item_type=item_type))


def text_of(value: griffe.Object) -> str:
    """The docstring, or an empty string."""
    return value.docstring.value if value.docstring else ""


def is_internal(member: griffe.Object) -> bool:
    """Whether the docstring says that users do not call this."""
    return text_of(member).startswith(INTERNAL)


def repeats(blocking: griffe.Object, twin: griffe.Object) -> bool:
    """Whether the docstring of a blocking member adds nothing to that of its asyncio twin."""
    text = text_of(blocking)
    return bool(SAME_AS_TWIN.fullmatch(text)) or text.replace("`Sync", "`") in text_of(twin)


def described_fields(cls: griffe.Class) -> dict[str, str]:
    """The description of each field. Those of a dataclass or an enum are listed even without."""
    fields = {
        item.name: item.description
        for section in cls.docstring.parsed
        if isinstance(section, griffe.DocstringSectionAttributes)
        for item in section.value
    }
    if "dataclass" in cls.labels or is_enum(cls):
        for name, member in cls.attributes.items():
            if not name.startswith("_") and "property" not in member.labels:
                fields.setdefault(name, text_of(member))
    return fields


def is_enum(cls: griffe.Class) -> bool:
    """Whether the class is an enumeration."""
    return any(str(base).endswith("Enum") for base in cls.bases)


def link_targets(entries: dict[Page, list[Entry]]) -> dict[str, str]:
    """Each public name -> the page and anchor that describe it, from docs/reference/."""
    targets = {"Config": "config.md", "LIMITS": "limits.md#reported-limits"}
    targets |= {f"Config.{name}": f"config.md#{at}" for name, at in setting_anchors().items()}
    shared = {}
    for page, listed in entries.items():
        for entry in listed:
            for headed in [entry, *entry.members]:
                targets[headed.name] = f"{page.path}#{anchor(headed.name)}"
            if entry.value.is_class:
                fields = described_fields(entry.value)
                targets |= {f"{entry.name}.{name}": targets[entry.name] for name in fields}
            shared |= {f"{entry.name}.{name}": other for name, other in entry.shared.items()}
    for name, other in shared.items():  # an asyncio class precedes its twin
        targets[name] = targets[other]
    return targets


def overview(entries: dict[Page, list[Entry]], targets: dict[str, str]) -> Iterator[str]:
    """The page that links to each name."""
    yield from heading("API", OVERVIEW)
    for page, listed in entries.items():
        names = [entry.name for entry in listed]
        if names[0] == "Node":
            names[1:1] = [member.name for member in listed[0].members if member.value.is_function]
        links = [f"[`{name.removeprefix('Node.')}`]({targets[name]})" for name in names]
        yield paragraph(f"**[{page.title}]({page.path}):** {', '.join(links)}", "- ")


class PageWriter:
    """Write one page. In each entry, the first mention of another public name is a link."""

    def __init__(self, page: Page, targets: dict[str, str], signatures: Signatures) -> None:
        self._page = page
        self._targets = targets
        self._signatures = signatures
        self._linked: set[str] = set()

    def lines(self, entries: list[Entry]) -> Iterator[str]:
        """The lines of the page."""
        yield from heading(self._page.title, self._paragraph(self._page.before))
        for entry in entries:
            for block in self._entry(entry, "##"):
                yield from [block, ""]
        yield self._page.after

    def _entry(self, entry: Entry, level: str) -> Iterator[str]:
        value = entry.value
        self._linked = {entry.name, entry.name.partition(".")[0]}
        init = constructor_of(entry)
        signature = self._signature(entry, init)
        yield f"{level} `{entry.name}`"
        if entry.module:
            yield f"`from {entry.module} import {entry.name}`"
        if signature:
            yield f"```pyi\n{signature}\n```"
        if is_error(entry):
            bases = " and ".join(f"`{base}`" for base in value.bases)
            yield self._paragraph(f"A subclass of {bases}.")
        yield from self._docstring(value)
        if init:
            yield from self._docstring(init, label="**Constructor:** ")
        types = [name for name in re.findall(r"\b[A-Z]\w+", signature) if name in self._targets]
        if unlinked := [f"`{name}`" for name in dict.fromkeys(types) if name not in self._linked]:
            yield self._paragraph(f"See also {', '.join(unlinked)}.")
        if entry.shared:
            links = [self._link(name, entry.shared[name]) for name in sorted(entry.shared)]
            yield paragraph(f"**It also has:** {', '.join(links)}.")
        for member in entry.members:
            yield from self._entry(member, f"{level}#")

    def _signature(self, entry: Entry, init: griffe.Function | None) -> str:
        value = entry.value
        if value.is_class:
            return self._signatures.of_constructor(entry.name, init) if init else ""
        if value.is_function:
            signature = self._signatures.of_function(value)
            return re.sub(r"\bItem\b", entry.item_type, signature) if entry.item_type else signature
        if value.parent.is_module:
            return self._signatures.of_definition(value)
        kind = self._signatures.type_of(value)
        return f"{value.name}: {kind}" if kind else ""

    def _docstring(self, value: griffe.Object, label: str = "") -> Iterator[str]:
        sections = value.docstring.parsed if value.docstring else []
        fields_are_due = value.is_class and bool(described_fields(value))
        for section in sections:
            match section:
                case griffe.DocstringSectionText():
                    yield from self._prose(
                        label + section.value if section is sections[0] else section.value
                    )
                case griffe.DocstringSectionParameters():
                    items = [f"`{item.name}`: {item.description}" for item in section.value]
                    yield from self._list("Arguments", items)
                case griffe.DocstringSectionAttributes():
                    fields_are_due = False
                    yield from self._fields(value)
                case griffe.DocstringSectionReturns():
                    yield self._paragraph(f"**Returns:** {section.value[0].description}")
                case griffe.DocstringSectionYields():
                    yield self._paragraph(f"**Yields:** {section.value[0].description}")
                case griffe.DocstringSectionRaises():
                    yield from self._list("Raises", [*map(raised, section.value)])
                case _:
                    raise ValueError(f"{value.path}: cannot render a section {section.kind.value}")
        if fields_are_due:
            yield from self._fields(value)

    def _fields(self, cls: griffe.Class) -> Iterator[str]:
        items = []
        for name, description in described_fields(cls).items():
            member = cls.all_members[name]
            if is_enum(cls):
                detail = self._signatures.expression(member.value)
            else:
                detail = self._signatures.type_of(member)
            item = f"`{name}` (`{detail}`)" if detail else f"`{name}`"
            items.append(f"{item}: {description}" if description else item)
        yield from self._list("Values" if is_enum(cls) else "Attributes", items)

    def _list(self, title: str, items: list[str]) -> Iterator[str]:
        yield f"**{title}:**"
        yield "\n".join(self._paragraph(item, "- ") for item in items)

    def _prose(self, text: str) -> Iterator[str]:
        for block in BLOCK.findall(text):
            if block.startswith("```"):
                yield block
                continue
            introduction = LIST_ITEM.split(block)[0]
            if introduction:
                yield self._paragraph(introduction)
            if items := LIST_ITEM.findall(block):
                yield "\n".join(self._paragraph(item, bullet) for bullet, item in items)

    def _paragraph(self, text: str, bullet: str = "") -> str:
        return paragraph(self._with_links(text), bullet)

    def _with_links(self, text: str) -> str:
        return CODE_SPAN.sub(self._link_code_span, text)

    def _link_code_span(self, span: re.Match[str]) -> str:
        name = MODULE_OR_ARGUMENTS.sub("", span[1])
        owner, _, member = name.partition(".")
        if member.isidentifier() and owner in self._targets and name not in self._targets:
            raise ValueError(f"{self._page.path}: `{name}` is not in the API reference")
        is_plain_word = name.isalpha() and name.islower()  # such as `owner`: often an argument
        if name not in self._targets or name in self._linked or is_plain_word:
            return span[0]
        self._linked.add(name)
        return self._link(span[1], name)

    def _link(self, text: str, name: str) -> str:
        target = self._targets[name]
        if target.startswith(f"{self._page.path}#"):
            return f"[`{text}`]({target.removeprefix(self._page.path)})"
        directory = posixpath.dirname(self._page.path)
        return f"[`{text}`]({posixpath.relpath(f'/{target}', f'/{directory}')})"


def constructor_of(entry: Entry) -> griffe.Function | None:
    """The `__init__` of a class that users create."""
    cls = entry.value
    init = cls.all_members.get("__init__") if cls.is_class else None
    if init is None or is_internal(init):
        return None
    is_result = "dataclass" in cls.labels or is_error(entry)
    return init if text_of(init) or not is_result or entry.name in CONSTRUCTED else None


def is_error(entry: Entry) -> bool:
    """Whether the entry is that of an exception class."""
    bases = entry.value.bases if entry.value.is_class else []
    return any(str(base).endswith(("Error", "Exception")) for base in bases)


def raised(item: griffe.DocstringRaise) -> str:
    """An item of the section `Raises`, which can name several errors."""
    errors = [f"`{name}`" for name in re.findall(r"[\w.]+", str(item.annotation))]
    return f"{', '.join(errors)}: {item.description}"

"""The keys of a secret, and that the node neither shows nor keeps the secret."""

import json
import logging
import re
import stat
import threading
import traceback
from contextlib import redirect_stdout

import pytest

from crdtpubsub import ConfigError, Node
from crdtpubsub._transport import CurveSecurity
from crdtpubsub._transport.security import SECRET_CHARS_MIN
from crdtpubsub.cli.__main__ import main
from tests.support.coroutines import async_test
from tests.support.internals import core_of, runtime_of
from tests.support.nodes import until
from tests.support.systems import needs_unix
from tests.transport.helpers import keys_of

SECRET = "tr0ub4dor&3 is not a good one"
OTHER = "correct horse battery staple"
THIRD = "0123456789abcdef"


def test_key_derivation_is_stable():
    """Another derivation would lock out every node of another version: a wire change."""
    keys = keys_of(THIRD)
    assert keys.server_public == b"MAtLz.87XM/KFk4@v=[Y4]i(u:!%7Yq1iTCd5vjU"
    assert keys.client_public == b"LMe+7h5?#R6siI=H}-=WxN7$]eP98XNe-C4hh0B["


@needs_unix("file modes")
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_keygen_makes_its_output_file_private(options, tmp_path):
    path = tmp_path / "key"
    with path.open("w") as file, redirect_stdout(file):
        path.chmod(0o644)
        assert main(["keygen", *options]) == 0
    assert re.search("[0-9a-f]{64}", path.read_text())
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_keygen_prints_a_valid_secret(capsys):
    assert main(["keygen"]) == 0
    plain = capsys.readouterr()
    assert main(["keygen", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert list(printed) == ["secret"]
    first, second = plain.out.removesuffix("\n"), printed["secret"]
    assert first != second
    for secret in (first, second):
        assert len(secret) == 64 > SECRET_CHARS_MIN
        int(secret, 16)
    assert plain.err == ""
    assert CurveSecurity([first, second]).keys == 2


def strings_of(root):
    """Every str and bytes that objects of ours hold, however deep."""
    found = set()
    seen = set()
    todo = [root]
    while todo:
        thing = todo.pop()
        if isinstance(thing, str | bytes | bytearray):
            found.add(bytes(thing) if isinstance(thing, bytearray) else thing)
            continue
        if id(thing) in seen:
            continue
        seen.add(id(thing))
        if isinstance(thing, dict):
            todo += [*thing.keys(), *thing.values()]
        elif isinstance(thing, list | tuple | set | frozenset):
            todo += thing
        elif type(thing).__module__.startswith("crdtpubsub"):
            todo += vars(thing).values() if hasattr(thing, "__dict__") else ()
            for kind in type(thing).__mro__:
                for slot in getattr(kind, "__slots__", ()):
                    if hasattr(thing, slot):
                        todo.append(getattr(thing, slot))
    return found


@pytest.mark.slow
@pytest.mark.net
def test_nothing_of_a_secret_is_shown_or_kept(caplog):
    """In a repr, a log of any level, an error, a statistic; nor held once the keys are made."""
    shown = []
    held = set()

    @async_test
    async def scenario():
        async with (
            Node(name="a", secret=[SECRET, OTHER]) as a,
            Node(name="b", secret=[OTHER, SECRET], seeds=[a.endpoint]) as b,
            Node(secret=THIRD, seeds=[a.endpoint, b.endpoint], wait_for_peers=False) as c,
            Node(seeds=[a.endpoint, b.endpoint, c.endpoint], wait_for_peers=False) as d,
        ):
            await until(lambda: sum(p.linked for p in b.peers()) == 1)
            await until(lambda: c.stats().counters.get("noted_handshake_failed", 0) >= 2)
            await until(lambda: d.stats().counters.get("noted_handshake_failed", 0) >= 2)
            for node in (a, b, c, d):
                client = node.client("x")
                await client.join("room", wait=False)
                shown.extend(map(repr, (node, client, node.stats(), node.peers())))
                shown.extend(map(repr, node.members("room")))
                shown.extend(map(repr, vars(node).values()))
                shown.extend(map(repr, vars(runtime_of(node)).values()))
                shown.extend(map(repr, vars(core_of(node).transport).values()))
                for wrong in (
                    lambda node=node: node.client("x"),
                    lambda node=node: Node("nonsense", secret=SECRET),
                    lambda node=node: Node(node.endpoint, secret=[SECRET, OTHER], seeds=["x"]),
                ):
                    with pytest.raises(ConfigError) as caught:
                        wrong()
                    shown.append(repr(caught.value))
                    shown.append(str(caught.value))
                held.update(strings_of(node))
            with pytest.raises(OSError, match="cannot listen") as failed:
                await Node(a.endpoint, secret=SECRET).start()
            shown.append("".join(traceback.format_exception(failed.value)))

    with caplog.at_level(logging.DEBUG):
        scenario()
    shown.extend(caplog.messages)
    shown.extend(str(record.__dict__) for record in caplog.records)
    shown.extend(thread.name for thread in threading.enumerate())
    assert caplog.messages
    keys = [*map(keys_of, (SECRET, OTHER, THIRD))]
    assert keys[0].client_secret in held, "the search finds what is there"
    for secret in (SECRET, OTHER, THIRD):
        assert secret not in held
        assert secret.encode() not in held
        assert not [text for text in held if secret in str(text)]
        assert not [text for text in shown if secret in text]
    for key in keys:
        for made in vars(key).values():
            assert not [text for text in shown if made.decode() in text or repr(made) in text]
    assert repr(CurveSecurity([SECRET, OTHER])) == "CurveSecurity(2 secrets)"

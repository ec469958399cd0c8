"""The last release's tests of the public API, and its manual's programs, work with today's code.

The test files, docs and examples come from the release. The helpers of the tests are today's,
because they adapt to the internals. `public_tests.py` removes the tests that use internals.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

import pytest

from tests.contract.helpers import ENV_SECRET
from tests.project.pages import BLOCK, output_of
from tests.project.public_tests import keep_public_tests
from tests.support.releases import ROOT, extract, unpack_release
from tests.support.systems import short_directory

PASSED_MIN: Final = {
    "tests/api": 530,
    "tests/coordination": 34,
    "tests/integrations": 21,
    "tests/integrations/asgi": 120,
    "tests/integrations/django": 55,
    "tests/integrations/socketio": 11,
    "tests/project/examples": 55,
    "tests/streams": 35,
}
"""About three quarters of the tests that pass in each directory, without its subdirectories."""

FROM_ENV: Final = "tests/api/test_from_env.py::test_"
RETRY: Final = "tests/api/test_request_load.py::test_retry_does_not_wait_behind_expired_requests"
ONCE_IGNORED: Final = (
    "BIND-tcp://127.0.0.1:*", "SEEDS-tcp://127.0.0.1:1", "ADVERTISE-tcp://127.0.0.1:*", "NAME-web",
    "CLUSTER-shop", f"SECRET-{ENV_SECRET}",
)  # fmt: skip

CORRECTED: Final = {
    **{
        "tests/integrations/django/test_listings.py::"
        f"test_group_expiry_that_is_no_duration_never_expires[{layer}-{value}]": (
            "a value that is no positive number raises"
        )
        for layer in ("ChannelLayer", "PubSubChannelLayer")
        for value in (None, 0, 60)
    },
    f"{FROM_ENV}invalid_variable_is_named[SECRET-short-at least 16]": "a variable holds only keys",
    f"{FROM_ENV}nodes_from_the_environment_connect": "a variable holds only keys",
    "tests/project/examples/test_cache_invalidation.py::"
    "test_worker_that_was_cut_off_drops_its_stale_price[from all]": "a variable holds only keys",
    "tests/integrations/asgi/test_confirm.py::test_worker_that_is_off_the_broker_is_unconfirmed": (
        'the warning now says "web process" for "worker"'
    ),
    f"{FROM_ENV}warning_names_the_line_that_reads_the_environment": "a misspelled variable raises",
    f"{FROM_ENV}constructor_is_quiet_about_variables_that_change_nothing": "it reads them now",
    **{
        f"{FROM_ENV}constructor_warns_once_of_a_variable_that_it_ignores"
        f"[{variable}-argument{number}-{kind}]": "it reads them now"
        for number, variable in enumerate(ONCE_IGNORED)
        for kind in ("Node", "SyncNode")
    },
    "tests/integrations/asgi/test_guide.py::test_the_application_for_django": (
        "get_user requires the installed app"
    ),
    "tests/integrations/asgi/test_channels.py::test_pages_of_other_hosts_are_refused": (
        "a page from another port of the host is refused"
    ),
    "tests/integrations/asgi/test_logout.py::"
    "test_remove_warns_of_a_user_object_and_still_uses_its_text": (
        "remove raises for an object that is no id"
    ),
    f"{RETRY}[local]": "it reads a request without `max_age_s` after its timeout",
    "tests/api/test_fail.py::test_only_an_open_request_can_fail": (
        "it reads a request without `max_age_s` after its timeout"
    ),
    "tests/coordination/test_election.py::test_job_runs_only_with_the_quorum_and_starts_again": (
        "it writes a candidate's undocumented metadata, which has gained the grace period"
    ),
    "tests/api/test_messages.py::test_subscription_as_a_context": (
        "`subscribe` now joins at the call"
    ),
    "tests/api/test_arguments.py::test_arguments_of_the_wrong_type_are_refused": (
        "it drops subscriptions, which have now joined at the call"
    ),
    "tests/api/test_unlisted.py::test_visibility_of_a_member_is_fixed_until_it_leaves": (
        "a second join with another `visible=` now raises"
    ),
    "tests/api/test_tokens.py::test_join_with_wait_is_visible_everywhere_on_return": (
        "`wait=True` is now valid, and the default"
    ),
    "tests/api/test_invited.py::test_a_second_join_keeps_the_visibility_and_returns": (
        "a second join with another `visible=` now raises"
    ),
    **{
        f"tests/api/test_drain.py::test_{name}": "unread jobs go to another worker after a drain"
        for name in (
            *[
                f"drain_does_not_wait_for_a_loop_that_has_ended[{end}]"
                for end in ("break", "raise", "cancel", "close", "task ends")
            ],
            "jobs_that_get_has_not_read_are_logged_and_stay_readable[0]",
            "jobs_that_get_has_not_read_are_logged_and_stay_readable[2]",
        )
    },
    "tests/api/test_groups.py::test_round_robin_follows_joins_and_leaves": (
        "the unread jobs of a worker that leaves move to another one"
    ),
    **{
        f"tests/api/{name}": "a job waits for room in a full queue, and causes no overflow"
        for name in (
            "test_groups.py::test_job_without_a_free_worker_is_refused",
            "test_keys.py::test_full_queue_is_refused_and_no_other_member_is_tried[workers]",
            "test_keys.py::test_evicted_request_goes_to_no_other_member",
        )
    },
    **{
        f"tests/integrations/django/test_consumers.py::test_{name}[{layer}]": reason
        for name, reason in {
            "jobs_that_no_worker_takes_are_reported": "waiting messages now outlast their sender",
            "messages_expire_one_by_one": "it moves the layer's clock, but the node keeps the jobs",
            "kept_job_survives_a_lack_of_file_descriptors": "it expects the layer's own event loop",
        }.items()
        for layer in ("ChannelLayer", "PubSubChannelLayer")
    },
    **{
        f"tests/integrations/django/{name.format(layer)}": reason
        for name, reason in {
            "test_channel_layer.py::test_unknown_settings_are_refused_by_name[{}]": (
                "None is now the default of `capacity`"
            ),
            **{
                "test_consumers.py::test_busy_consumer_that_loses_messages_is_a_warning"
                f"[{{}}-{setting}]": "it loses none unless that setting is given"
                for setting in ("capacity", "expiry")
            },
            "test_consumers.py::test_listener_that_polls_stays_until_expiry[{}-same task]": (
                "a channel is freed after the end of the task that created and read it"
            ),
        }.items()
        for layer in ("ChannelLayer", "PubSubChannelLayer")
    },
    **{
        f"tests/integrations/django/test_channel_layer.py::test_{name}[PubSubChannelLayer]": (
            "its `flush` empties only its own process"
        )
        for name in ("flush_ends_all_groups_and_messages", "channels_work_after_flush")
    },
    "tests/integrations/django/test_pubsub_layer.py::"
    "test_messages_for_an_absent_worker_are_bounded[PubSubChannelLayer-16]": (
        "`Config.jobs_bytes_max` replaces the limit of 16 MiB for each channel"
    ),
}
"""The tests that must fail, because a result was changed on purpose, and the reason for each."""

RACING: Final = {f"{RETRY}[remote]"}
"""It reads a request at the moment of its timeout, and the time in the network counts as no age."""

PACKAGE_CHECK: Final = f"""
import pathlib, crdtpubsub

def test_package_is_the_current_one():
    assert pathlib.Path(crdtpubsub.__file__).samefile({str(ROOT / "crdtpubsub/__init__.py")!r})
"""


def assemble(directory: str, place: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Fill `place` with the release, but with today's package and helpers."""
    extract(place)
    released = {path: path.read_bytes() for path in (place / directory).glob("test_*.py")}
    released.pop(place / "tests/api/test_layout.py", None)  # it tests the test files' imports
    for name in ("crdtpubsub", "tests"):
        shutil.rmtree(place / name)
    (place / "crdtpubsub").symlink_to(ROOT / "crdtpubsub")  # child processes import it from here
    for name in ("pyproject.toml", "pytest_crdtpubsub.py"):
        shutil.copy(ROOT / name, place)
    shutil.copytree(ROOT / "tests", place / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    (place / directory).mkdir(parents=True, exist_ok=True)
    for path in [*(place / directory).glob("test_*.py")]:
        path.unlink()
    for path, source in released.items():
        path.write_bytes(source)
    keep_public_tests(place, directory, unpack_release(tmp_path_factory))
    (place / directory / "test_package.py").write_text(PACKAGE_CHECK, "utf-8")


def run_tests(directory: str, place: Path) -> tuple[set[str], set[str]]:
    """Run the files of a directory, but no nightly tests; return those that pass and that fail."""
    outer = ("PYTEST_", "HYPOTHESIS_PROFILE", "CRDTPUBSUB_TEST_PERCENT")
    env = {name: value for name, value in os.environ.items() if not name.startswith(outer)}
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--junitxml=results.xml"]
    if directory == "tests/api":
        # One test drops subscriptions, which now join at the call. As an error, their warning would
        # fail whatever runs when they are collected, even pytest itself.
        command += ["-W", "ignore:unclosed subscription:ResourceWarning"]
    files = sorted((place / directory).glob("test_*.py"))
    code = subprocess.run([*command, *files], cwd=place, env=env, check=False).returncode
    assert code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    passed, failed = set(), set()
    for case in ET.parse(place / "results.xml").iter("testcase"):
        name = f"{case.get('classname').replace('.', '/')}.py::{case.get('name')}"
        outcomes = {child.tag for child in case}
        if outcomes & {"failure", "error"}:
            failed.add(name)
        elif "skipped" not in outcomes:
            passed.add(name)
    return passed, failed


@pytest.mark.nightly
@pytest.mark.net
@pytest.mark.timeout(900)
@pytest.mark.parametrize("directory", PASSED_MIN)
def test_public_tests_of_the_last_release_pass(
    directory: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    assemble(directory, tmp_path, tmp_path_factory)
    passed, failed = run_tests(directory, tmp_path)
    corrected = {x for x in CORRECTED if x.partition("::")[0].rpartition("/")[0] == directory}
    assert not failed - corrected - RACING, "these tests of the last release fail"
    assert not corrected - failed, "these entries of CORRECTED are stale"
    assert f"{directory}/test_package.py::test_package_is_the_current_one" in passed
    assert len(passed) >= PASSED_MIN[directory]


@pytest.mark.nightly
@pytest.mark.net
@pytest.mark.timeout(900)
def test_programs_of_the_last_manual_print_the_same_twice(tmp_path: Path) -> None:
    """The second run finds what the first has saved in the default state directory."""
    extract(tmp_path, "README.md", "docs")
    texts = {str(path): path.read_text("utf-8") for path in sorted(tmp_path.rglob("*.md"))}
    blocks = [
        (name, x[2]) for name, text in texts.items() for x in BLOCK.finditer(text) if not x[1]
    ]
    assert len(blocks) >= 25
    changed = []
    for name, block in blocks:
        with short_directory() as directory:
            Path(directory, "block.py").write_text(block, "utf-8")
            variables = dict.fromkeys(("TMPDIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME"), directory)
            for run in (1, 2):
                ran = subprocess.run(
                    [sys.executable, "block.py"],
                    check=False,
                    cwd=directory,
                    env=os.environ | variables,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    timeout=60,
                )
                if ran.returncode or output_of(block, texts[name]) not in (None, ran.stdout):
                    changed.append(f"{name}, run {run}:\n{block}\n{ran.stdout}{ran.stderr}")
    assert not changed, "\n".join(changed)


EXAMPLE: Final = """
from crdtpubsub import Node, RemovedSince, engine
from crdtpubsub.streams import Streams, store
from crdtpubsub.streams.store import Log
from tests.helpers import gone, present
from tests.support.internals import core_of
from tests.support.releases import unpack_release
from tests.test_other import private_helper, public_helper

LIMIT = store.LIMIT
def fixture(node): node._runtime
def test_kept_public(): Node, Streams, present, public_helper, "crdtpubsub.streams"
def test_kept_removed_public_name(): RemovedSince
def test_kept_node(streams): streams._node.close()
def test_package(): engine
def test_class(): Log
def test_constant(): LIMIT
def test_fixture(fixture): pass
@pytest.mark.usefixtures("fixture")
def test_mark(): pass
def test_adapter(): core_of
def test_mixed_cluster(): unpack_release
def test_missing_helper(): gone
def test_other_file(): private_helper
def test_patch_by_path(): setattr("crdtpubsub.streams.store.LIMIT", 1)
def test_patch_by_name(): setattr(Node, "_start", None)
def test_program(): "import crdtpubsub.engine.core"
"""


def test_only_tests_of_the_public_api_are_kept(tmp_path: Path) -> None:
    files = {
        "crdtpubsub/engine/__init__.py": "",
        "crdtpubsub/streams/__init__.py": "",
        "crdtpubsub/streams/store.py": "",
        "tests/helpers.py": "present = 1",
        "tests/support/internals.py": "core_of = 1",
        "tests/support/releases.py": "unpack_release = 1",
        "tests/test_example.py": EXAMPLE,
        "tests/test_other.py": "public_helper = 1\ndef private_helper(node): node._runtime",
    }
    for name, source in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    keep_public_tests(tmp_path, "tests", tmp_path)
    lines = (tmp_path / "tests/test_example.py").read_text().splitlines()
    kept = [line for line in lines if line.startswith("def ")]
    assert [line.startswith("def test_kept") for line in kept] == [True] * 3, kept
    assert "    public_node_of(streams).close()" in lines

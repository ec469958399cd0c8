"""The state directory as a replica, with the real engine and file, on simulated time."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.lasting import rows as rows_module
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.stored_scope import SLACK_BYTES, StoredScope, check_file
from crdtpubsub.names import NodeId

GOLDEN = Path(__file__).with_name("golden") / "version-1.sqlite3"


class Site:
    """A directory, and the time of the processes that use it."""

    def __init__(self, directory, seed=2):
        self.database = Database(directory)
        self.now = 1.8e9
        self.rng = Random(seed)

    def rows(self):
        with closing(sqlite3.connect(self.database.path)) as connection:
            return connection.execute("SELECT count(*) FROM deltas").fetchone()[0]


class Process:
    """Does what `DiskThread` does, in the test's thread."""

    def __init__(self, site, cluster="default", *, loads=True):
        self.site = site
        node = NodeId(f"{site.rng.getrandbits(128):032x}")
        self.engine = Engine(node, name="n", endpoint="", rng=site.rng, now=site.now)
        self.engine.replication.keep_lasting("", lambda *_: None)
        self.lasting = self.engine.replication.scopes["default"].lasting
        self.store = self.lasting.store
        self.stored = StoredScope(site.database, cluster, "default")
        if loads:
            list(self.lasting.merge_stored(self.stored.load(), 3))
            self.compact_if_due()

    def compact_if_due(self):
        if self.stored.needs_compaction:
            self.stored.compact()

    def save(self):
        self.engine.writer(self.site.now)
        assert self.stored.save(self.store.begin_write())
        self.store.unsaved.on_written()
        self.engine.take()
        self.compact_if_due()

    def add(self, *channels):
        self.engine.writer(self.site.now)
        for channel in channels:
            self.store.check_room(channel)
            self.lasting.add(channel)
        self.save()

    def delete(self, *channels):
        self.engine.writer(self.site.now)
        for channel in channels:
            self.lasting.delete(channel)
        self.save()

    def run_for(self, seconds):
        self.site.now += seconds
        self.save()
        self.store.release_emptied()

    def learn_from(self, other):
        for delta in other.store.members.snapshot():
            self.store.merge(delta)
        for row in other.store.rows:
            self.store.merge_row(row)

    @property
    def channels(self):
        return sorted(self.store.channels())

    @property
    def creators(self):
        return len(self.store.rows)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_deletion_of_an_add_that_the_node_never_saw_is_needed_for_every_channel(site):
    unaware, creator = Process(site), Process(site)
    creator.add("chess")
    creator.lasting.delete("chess")  # and is killed before it has saved that
    unaware.learn_from(creator)
    assert unaware.store.unsaved.write_needed_for("chess") > unaware.store.unsaved.writes_saved
    unaware.save()
    assert Process(site).channels == []


def test_failed_write_is_repeated_although_its_creator_is_forgotten(site, monkeypatch):
    monkeypatch.setattr(rows_module, "REMEMBERED_MAX", 1)
    Process(site).add("chess")
    process = Process(site)
    process.lasting.delete("chess")
    process.store.begin_write()  # this one fails
    process.lasting.add("go")
    process.lasting.delete("go")
    process.store.release_emptied()
    assert process.creators == 1
    process.save()
    assert Process(site).channels == []


def test_deletion_outlasts_any_running_time(site, tmp_path):
    Process(site).add("chess")
    stale = Process(site)
    process = Process(site)
    process.delete("chess")
    process.run_for(10 * 365 * 86400)
    process.stored.compact()
    for later in (process, Process(site)):
        later.learn_from(stale)
        assert later.channels == []


def test_number_of_a_deletion_is_saved_although_nothing_else_changes(site):
    process = Process(site)
    process.add("chess", "go")
    process.delete("chess")
    (row,) = process.store.rows
    process.store.merge_row(row._replace(last_deletion=70))
    process.save()
    assert [*Process(site).store.rows] == [row._replace(last_deletion=70)]


def test_compaction_keeps_what_another_process_does_meanwhile(site, monkeypatch):
    def read_and_change(read):
        monkeypatch.undo()
        rows = site.database.run(read)
        other.delete("chess")
        other.add("new")
        if other_compacts:
            other.stored.compact()
        return rows

    for other_compacts in (False, True):  # noqa: B007
        Process(site).add("chess", "go")
        first, other = Process(site), Process(site)
        monkeypatch.setattr(site.database, "run", read_and_change)
        first.stored.compact()
        assert sorted(Process(site).channels) == ["go", "new"]


@pytest.mark.slow
def test_file_stays_in_proportion_to_the_channels(site):
    process = Process(site)
    names = [f"room-{number}" for number in range(20_000)]
    process.add(*names)
    assert site.database.path.stat().st_size > 10 * SLACK_BYTES
    process.delete(*names)
    assert site.database.path.stat().st_size < 2 * SLACK_BYTES
    for _ in range(40):
        process.add(*names[:200])
    assert site.database.path.stat().st_size < 3 * SLACK_BYTES
    assert Process(site).channels == sorted(names[:200])


steps = st.tuples(
    st.integers(0, 2),
    st.sampled_from(["add", "add", "delete", "learn", "restart", "compact"]),
    st.sampled_from("abcde"),
)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.lists(steps, max_size=25))
def test_file_equals_the_merge_of_all_that_was_saved(tmp_path_factory, steps):
    site = Site(tmp_path_factory.mktemp("site"))
    model = Process(Site(tmp_path_factory.mktemp("model"), seed=3))
    processes = [Process(site) for _ in range(3)]
    for index, action, channel in steps:
        process = processes[index]
        if action == "restart":
            processes[index] = Process(site)
            assert processes[index].channels == model.channels
        elif action == "compact":
            process.stored.compact()
        elif action == "learn":
            process.learn_from(processes[index - 1])
            process.save()
        else:
            getattr(process, action)(channel)
        model.learn_from(process)
    assert set(Process(site).store.rows) == set(model.store.rows)
    assert Process(site).channels == model.channels


def write_golden(directory):
    """The golden file of version 1 was made by this function, in 0.9.0. Never replace it."""
    site = Site(directory, seed=1)
    first = Process(site)
    first.add("chess", "go", "café ♟")
    first.delete("go")
    first.stored.compact()
    first.run_for(60)
    second = Process(site)
    second.add("poker")
    second.delete("poker")
    Process(site).add("chess")
    Process(site, "shop").add("checkout")


def test_golden_file_opens_whole(site):
    shutil.copy(GOLDEN, site.database.path.with_name(FILE_NAME))
    check_file(site.database)
    process = Process(site)
    assert process.channels == ["café ♟", "chess"]
    counts = sorted((entry.count, number) for entry, number in process.store.rows)
    assert counts == [(0, 1_260_000), (1, 0), (1, 0)]
    assert Process(site, "shop").channels == ["checkout"]


def test_this_release_writes_the_deltas_of_the_golden_file(tmp_path):
    def contents(path):
        with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as connection:
            tables = connection.execute("SELECT name FROM sqlite_master ORDER BY name").fetchall()
            deltas = "SELECT data FROM deltas ORDER BY id"
            scopes = "SELECT cluster, name FROM scopes ORDER BY cluster"
            return tables, connection.execute(deltas).fetchall(), [*connection.execute(scopes)]

    write_golden(tmp_path)
    assert contents(tmp_path / FILE_NAME) == contents(GOLDEN)

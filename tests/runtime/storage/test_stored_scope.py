"""The state directory as a replica, with the real engine and file, on simulated time."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtpubsub import Config, QueueFullError
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.lasting import store as store_module
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.stored_scope import SLACK_BYTES, StoredScope, check_file
from crdtpubsub.names import NodeId

FORGET_AFTER_S = Config().forget_after_s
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
        clocks = dict.fromkeys(("clock", "wall_clock"), lambda: site.now)
        self.stored = StoredScope(site.database, cluster, "default", FORGET_AFTER_S, **clocks)
        if loads:
            loaded = self.stored.load()
            list(self.lasting.merge_stored(loaded.deltas, loaded.ran_s, 3))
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
        self.store.forget_expired()

    def learn_from(self, other):
        for delta in other.store.members.snapshot():
            self.store.merge(delta)

    @property
    def channels(self):
        return sorted(self.store.channels())

    @property
    def creators(self):
        return len(self.store.rows())


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_processes_that_never_meet_lose_nothing_of_each_other(site):
    one, two = Process(site), Process(site)
    one.add("chess", "go")
    two.add("poker")
    one.delete("go")
    two.stored.compact()
    one.add("bridge")
    assert Process(site).channels == ["bridge", "chess", "poker"]


def test_clusters_share_a_directory_but_no_channels(site):
    Process(site, "shop").add("chess")
    other = Process(site, "blog")
    other.add("go")
    other.stored.compact()
    assert [Process(site, name).channels for name in ("shop", "blog")] == [["chess"], ["go"]]


def test_deletion_of_an_add_that_the_node_never_saw_is_needed_for_every_channel(site):
    unaware, creator = Process(site), Process(site)
    creator.add("chess")
    creator.lasting.delete("chess")  # and is killed before it has saved that
    unaware.learn_from(creator)
    assert unaware.store.unsaved.write_needed_for("chess") > unaware.store.unsaved.writes_saved
    unaware.save()
    assert Process(site).channels == []


def test_change_of_one_channel_needs_no_write_for_another(site):
    process = Process(site)
    process.lasting.add("chess")
    assert [process.store.unsaved.write_needed_for(x) for x in ("chess", "go")] == [1, 0]


def test_failed_write_is_repeated_and_keeps_its_creator_from_being_forgotten(site):
    Process(site).add("chess")
    process = Process(site)
    process.lasting.delete("chess")
    process.store.begin_write()  # this one fails
    site.now += 2 * FORGET_AFTER_S
    process.engine.writer(site.now)
    process.store.forget_expired()
    process.save()
    assert Process(site).channels == []


def test_only_running_time_counts_towards_forgetting_a_deletion(site):
    first = Process(site)
    first.add("chess")
    first.delete("chess")
    for _ in range(4):
        site.now += 100 * FORGET_AFTER_S  # nothing runs
        together = [Process(site) for _ in range(3)]
        assert [process.creators for process in together] == [1, 1, 1]
        site.now += FORGET_AFTER_S / 4
        for process in together:
            process.save()
    assert Process(site).creators == site.rows() == 0


def test_creator_keeps_the_time_that_a_peer_has_left_to_it(site, tmp_path):
    elsewhere = Process(Site(tmp_path / "other", seed=3))
    elsewhere.add("chess")
    elsewhere.delete("chess")
    elsewhere.run_for(FORGET_AFTER_S - 60)
    process = Process(site)
    process.store.merge_row(*elsewhere.store.rows())
    process.save()
    (row,) = Process(site).store.rows()
    assert (row.kept_ms, row.age_ms) == (60_000, 1000 * (FORGET_AFTER_S - 60))


@pytest.mark.parametrize(
    ("clock_step_s", "age_s"),
    [(0, 60), (-1, 59), (-30, FORGET_AFTER_S), (-3600, FORGET_AFTER_S), (3600, 3660)],
)
def test_creator_counts_as_old_if_the_clock_is_behind_the_file(site, clock_step_s, age_s):
    process = Process(site)
    process.add("chess")
    process.run_for(60)
    site.now += clock_step_s
    (row,) = Process(site).store.rows()
    assert row.age_ms == 1000 * age_s


def test_write_has_one_small_row_however_many_channels_exist(site):
    process = Process(site)
    process.add(*[f"room-{number}" for number in range(5000)])
    process.lasting.add("one more")
    ((delta, _, _),) = process.store.begin_write()
    assert delta.entries.keys() == {"one more"}


def test_compaction_keeps_what_another_process_does_meanwhile(site, monkeypatch):
    def merge_and_change(*arguments):
        other.delete("chess")
        other.add("new")
        if other_compacts:
            other.stored.compact()
        return merge(*arguments)

    for other_compacts in (False, True):  # noqa: B007
        Process(site).add("chess", "go")
        first, other = Process(site), Process(site)
        merge = first.stored._merge
        monkeypatch.setattr(first.stored, "_merge", merge_and_change)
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
    assert Process(site).store.members.snapshot() == model.store.members.snapshot()


@pytest.mark.parametrize(
    "restarts",
    [pytest.param(100, marks=pytest.mark.slow), pytest.param(5000, marks=pytest.mark.nightly)],
)
@pytest.mark.timeout(900)
def test_restarts_that_add_the_same_rooms_leave_few_creators(site, restarts):
    for _ in range(restarts):
        process = Process(site)
        process.add("chess", "go")
        process.run_for(FORGET_AFTER_S / 10)
        assert process.creators <= 12
    assert site.rows() < 40


@pytest.mark.parametrize(
    ("limit", "restarts"),
    [
        pytest.param(40, 50, marks=pytest.mark.slow),
        pytest.param(store_module.CREATORS_MAX, 5000, marks=pytest.mark.nightly),
    ],
)
@pytest.mark.timeout(1800)
def test_limit_of_creators_is_no_dead_end(site, limit, restarts, monkeypatch):
    monkeypatch.setattr(store_module, "CREATORS_MAX", limit)
    refusals = []
    for number in range(restarts):
        # A load reads all earlier creators, so loading at each of 4,096 starts takes 20 minutes.
        is_far_below_limit = number < limit - 50
        process = Process(site, loads=number % 100 == 0 or not is_far_below_limit)
        try:
            process.add(f"room-{number}")
        except QueueFullError as error:
            refusals.append(number)
            assert "add the existing lasting channels again" in str(error)  # noqa: PT017
            process.add(*process.channels)
            process.add(f"room-{number}")
        process.run_for(FORGET_AFTER_S)
    assert refusals == [limit]
    assert len(Process(site).channels) == restarts
    assert process.creators == restarts - limit


def write_golden(directory):
    """The golden file of version 1 was made by this function. Never replace it."""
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
    site.now += 90
    process = Process(site)
    assert process.channels == ["café ♟", "chess"]
    times = sorted((row.entry.count, row.age_ms, row.kept_ms) for row in process.store.rows())
    assert times == [(0, 30_000, 1_200_000), (1, 30_000, 0), (1, 90_000, 0)]
    assert Process(site, "shop").channels == ["checkout"]


def test_this_release_writes_the_rows_of_the_golden_file(tmp_path):
    def contents(path):
        with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as connection:
            tables = connection.execute("SELECT name FROM sqlite_master ORDER BY name").fetchall()
            deltas = "SELECT created_at_ms, forget_at_ms, data FROM deltas ORDER BY id"
            scopes = "SELECT cluster, name, ran_ms, noted_at_ms FROM scopes ORDER BY cluster"
            return tables, connection.execute(deltas).fetchall(), [*connection.execute(scopes)]

    write_golden(tmp_path)
    assert contents(tmp_path / FILE_NAME) == contents(GOLDEN)

"""The recipe for notifying several users, on PostgreSQL."""

import os
import runpy
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import pytest

from examples.notifications import store
from tests.project.pages import save_programs
from tests.support.systems import needs_linux
from tests.support.tools import install_from_conda_forge

pytestmark = [pytest.mark.nightly, needs_linux("PostgreSQL from conda-forge")]


@pytest.fixture
def psql():
    """Start a server on a Unix socket, and return a function that runs SQL."""
    user = 65534 if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        install_from_conda_forge(Path(home, "env"), "postgresql")
        os.chown(home, user or -1, -1)

        def run(program, *arguments, sql=""):
            ran = subprocess.run(
                [f"{home}/env/bin/{program}", *arguments],
                input=sql, user=user, cwd=home, capture_output=True, text=True, check=False,
            )  # fmt: skip
            assert ran.returncode == 0, ran.stderr
            return ran.stdout.split()

        run("initdb", "-N", "-U", "postgres", "-A", "trust", "data")
        run("pg_ctl", "-D", "data", "-l", "log", "-o", f"-h '' -k {home}", "start")
        yield lambda sql: run(
            "psql", "-XqAt", "-vON_ERROR_STOP=1", "-h", home, "-Upostgres", sql=sql
        )
        run("pg_ctl", "-D", "data", "-m", "immediate", "stop")


def test_concurrent_transactions_for_several_users_all_commit(psql, tmp_path, monkeypatch):
    statements = []

    def add_notification(name, _text):
        statements.append(store.NEXT_SEQ.replace(":name", f"'{name}'"))

    monkeypatch.setitem(sys.modules, "inbox", SimpleNamespace(add_notification=add_notification))
    save_programs("examples/notifications/README.md", tmp_path)
    notify_all = runpy.run_path(str(tmp_path / "several.py"))["notify_all"]
    scripts = []
    for names in permutations(["ann", "bob", "cat"]):
        statements.clear()
        notify_all(names, "hello")
        scripts.append(f"BEGIN; {';'.join(statements)}; COMMIT;" * 200)

    psql(f"{store.SCHEMA} INSERT INTO inboxes VALUES ('cat', {2**40});")
    with ThreadPoolExecutor(len(scripts)) as pool:
        list(pool.map(psql, scripts))
    assert psql("SELECT seq FROM inboxes ORDER BY name") == ["1200", "1200", str(2**40 + 1200)]

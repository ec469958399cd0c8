"""A process of the fork server behaves like a new interpreter."""

import os
import signal
import subprocess
import sys

import pytest

from tests.conftest import NIGHTLY
from tests.support.forking import python
from tests.support.systems import needs_linux

pytestmark = needs_linux("the fork server")

PROGRAM = """
import atexit, os, sys, warnings
os.urandom(1)  # some builds keep /dev/urandom open from its first use
atexit.register(print, "exit handler", file=sys.stderr)
print(__name__, sys.argv, sys.path[:2], os.getcwd(), os.environ["GREETING"], sys.flags.dev_mode)
print(input(), os.getppid(), os.getsid(0) == os.getpid(), sys.stdout.seekable())
print(sorted(os.listdir("/proc/self/fd")), warnings.filters[0][0], sys.stdout.line_buffering)
sys.exit(3)
"""


@pytest.mark.parametrize("arguments", [["-c", PROGRAM], ["-m", "program"], ["program.py"]])
def test_forked_process_equals_a_new_interpreter(arguments, tmp_path):
    def run(*interpreter):
        ran = subprocess.run(
            [*interpreter, *arguments, "a b"],
            cwd=tmp_path, env={**os.environ, "GREETING": "a=ä", "PYTHONPATH": "/nowhere"},
            input=b"line\n", capture_output=True, check=False, start_new_session=True,
        )  # fmt: skip
        return ran.returncode, ran.stderr, ran.stdout

    (tmp_path / "program.py").write_text(PROGRAM)
    expected = run(sys.executable, "-X", "dev", "-W", "error")
    assert expected[:2] == (3, b"exit handler\n")
    assert run(*python("-X", "dev", "-W", "error")) == expected


def test_forked_process_has_the_package_and_gets_signals():
    program = "import sys; print('crdtpubsub' in sys.modules, flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*python(), "-c", program], text=True, **pipes) as process:
        assert process.stdout.readline() == f"{not NIGHTLY}\n"
        process.terminate()
        assert process.wait() == -signal.SIGTERM


def test_option_that_the_server_cannot_apply_starts_a_new_interpreter():
    command = [*python(), "-c", "import os; print(oct(os.umask(0)))"]
    assert subprocess.check_output(command, umask=0o57) == b"0o57\n"

"""How much CPU time does the import of a client cost?

Setup     A new interpreter imports the name that a program needs to connect, such as `Node`, so
          lazy imports save only what such a program does not use. Bytecode is cached.
Measures  CPU time of that statement, with the standard modules that it loads.
Excludes  Starting the interpreter; a first import, which writes the bytecode.
Compares  Bare pyzmq with msgpack; with `--all`, redis-py, nats-py and zenoh.
Run       python -m benchmarks.import_time --only redis,nats,zenoh
Prints    cpu_ms, modules.
"""

import os
import subprocess
import sys
from typing import Final

from benchmarks.harness.command import run_command
from benchmarks.harness.output import ROOT
from benchmarks.harness.question import (
    Numbers,
    Question,
    Unsupported,
    question_parser,
    run_questions,
)
from benchmarks.systems.registry import SYSTEMS

PROGRAM: Final = """
import sys, time
modules, start = len(sys.modules), time.process_time()
{statement}
print(time.process_time() - start, len(sys.modules) - modules)
"""


def import_time(system: str) -> Numbers:
    """Import the system's client in two new interpreters, and measure the second."""
    if not (statement := SYSTEMS[system].imports):
        raise Unsupported("it has no Python client of its own")
    command = [sys.executable, "-c", PROGRAM.format(statement=statement)]
    caching = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    outputs = [subprocess.check_output(command, cwd=ROOT, env=caching) for _ in range(2)]
    cpu_s, modules = map(float, outputs[-1].split())
    return {"cpu_ms": cpu_s * 1e3, "modules": modules}


IMPORT: Final = Question("import", import_time, {"the client": ()}, brief=True)
QUESTIONS: Final = (IMPORT,)


def main() -> int:
    return run_questions(question_parser(__name__).parse_args(), (IMPORT, IMPORT.cases))


if __name__ == "__main__":
    run_command(main)

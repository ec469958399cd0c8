"""Rewrites the output in all golden traces: `python -m tests.protocol.traces`."""

from tests.protocol.traces.script import TRACES, run_script

for path in TRACES:
    old = path.read_text("utf-8")
    new = run_script(old)
    if new != old:
        path.write_text(new, "utf-8", newline="\n")
        print("rewrote", path.name)

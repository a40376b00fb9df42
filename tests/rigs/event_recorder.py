"""Record the events of real launches, for `tests/unit/cluster/attached/test_recorded.py`.

Add these lines to the end of `unbroken/cluster/node.py`, run some tests, and remove them again:

    import runpy
    runpy.run_path("tests/rigs/event_recorder.py")["install"](globals(), "recorded.jsonl")

Give both paths in full. `python -m tests.rigs.event_recorder FILE` then prints the distinct
launches, with short names for their pids and paths.
"""

import json
import re
import sys
from pathlib import Path

import msgspec

from unbroken.cluster.attached.machine import Machine
from unbroken.cluster.attached.rules import advance


def install(node, path):
    """Append a line for each launch that has had an attached command."""
    apply, exit_status = Machine.apply, node["exit_status"]
    launches = {}

    def recording_apply(machine, event):
        with machine._advancing:
            _, events = launches.setdefault(machine, (machine.state, []))
            if advance(machine.state, event) != (machine.state, []):
                events.append(event)
        apply(machine, event)

    def recording_exit_status(facts):
        status = exit_status(facts)
        for machine, (first, events) in launches.items():
            if machine.state.command.pid:
                launch = {"first": first, "events": events, "facts": facts, "code": status.code}
                with open(path, "ab") as file:
                    file.write(msgspec.json.encode(launch) + b"\n")
        launches.clear()
        return status

    Machine.apply, node["exit_status"] = recording_apply, recording_exit_status


def shortened(line):
    names = {}

    def name(found, prefix=""):
        return f"{prefix}{names.setdefault(found, len(names) + 1)}"

    def shorten(key, value):
        if isinstance(value, dict):
            return {key: shorten(key, one) for key, one in value.items()}
        if isinstance(value, list):
            return [shorten(key, one) for one in value]
        if key in ("pid", "parent", "member", "process", "placeholder") and value:
            return int(name(value))
        if key in ("outcome", "reason", "left_out"):
            return key if value else ""
        return name(value, "path-") if isinstance(value, str) and "/" in value else value

    launch = shorten("", json.loads(line))
    launch["first"] = {key: launch["first"][key] for key in ("is_shell_script", "leaves_on_signal")}
    launch["facts"] = {key: value for key, value in launch["facts"].items() if key != "verdict"}
    return json.dumps(launch, separators=(",", ":"))


if __name__ == "__main__":
    launches = map(shortened, Path(sys.argv[1]).read_text().splitlines())
    # Launches with the same sequence of events and the same exit code count as one.
    kinds = {(*re.findall(r'"type":"(\w+)"', one), one.rpartition(":")[2]): one for one in launches}
    print(*sorted(kinds.values(), key=len), sep="\n")

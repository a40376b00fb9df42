"""Log each program that a process starts to the file START_LOG, with the slow modules that this
process has loaded by then.
"""

import json
import os
import runpy
import sys

SLOW = ("torch", "unbroken.cli.app", "unbroken.cluster.launch")
KINDS = {
    "forkserver.server": "server",
    "unbroken.agent --warm": "warm agent",
    "-m unbroken.agent": "agent",
    "-m unbroken.worker": "worker",
}
LOG = os.open(os.environ["START_LOG"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def note(event, arguments):
    if event not in ("subprocess.Popen", "os.exec"):
        return
    command = " ".join(map(str, arguments[1]))
    for kind in [kind for text, kind in KINDS.items() if text in command][:1]:
        loaded = [name for name in SLOW if name in sys.modules]
        os.write(LOG, json.dumps([kind, loaded]).encode() + b"\n")


runpy.run_path(os.path.join(os.path.dirname(__file__), "../../rigs/gloo_exit.py"))["install"]()
sys.addaudithook(note)

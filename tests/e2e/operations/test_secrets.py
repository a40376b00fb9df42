"""A job has secrets in its arguments, variables, a URL, a settings file, its state and an error.

None is in what unbroken prints or sends, or in a file that another user can read.
"""

import json
import os
import stat
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from typer.testing import CliRunner

from tests.rigs.attached import Job
from unbroken.cli.app import app

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime"), pytest.mark.timeout(900)]

SECRETS = {place: f"{place}Zq81xTk4Lw92" for place in ("flag", "variable", "url", "file", "error")}

SCRIPT = """
import argparse, json, os, signal, sys
import torch

parser = argparse.ArgumentParser()
for flag in ("--hf_token", "--data", "--lr"):
    parser.add_argument(flag)
args = parser.parse_args()
with open("settings.json") as file:
    settings = json.load(file)
session = {"api_key": os.environ["SERVICE_API_KEY"], "calls": 0}
sys.tracebacklimit = 0
sys.excepthook = lambda *_: None  # so the plain command prints no secret itself
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), float(args.lr))
for step in range(12):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    session["calls"] += 1
    session["bearer"] = f"{settings['password']}-{step}"
    if step == 4 and not os.path.exists("../killed"):
        open("../killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 8:
        address = "https://me:" + open("../error").read() + "@example.invalid/upload"
        raise RuntimeError(f"401 from {address} with {args.hf_token} and {session['api_key']}")
"""


@pytest.fixture
def alerts():
    """Yield a receiver's URL, and the list of what it gets."""
    received = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            received.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/", received
        server.shutdown()


def is_public(path, top):
    folders = [one for one in path.parents if top in one.parents]
    is_reachable = all(one.stat().st_mode & (stat.S_IXGRP | stat.S_IXOTH) for one in folders)
    return path.is_file() and is_reachable and path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH)


def test_no_secret_leaves_through_a_kill_a_failure_and_a_refusal(tmp_path, alerts):
    folder, (url, received) = tmp_path / "job", alerts
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (folder / "settings.json").write_text(json.dumps({"password": SECRETS["file"]}))
    (folder / "settings.json").chmod(0o600)
    (tmp_path / "error").write_text(SECRETS["error"])
    env = {"SERVICE_API_KEY": SECRETS["variable"], "UNBROKEN_HEALTH_NOTIFY": url}

    def launch(name, rate):
        command = ["python", "train.py", "--hf_token", SECRETS["flag"], "--lr", rate, "--data"]
        command.append(f"https://me:{SECRETS['url']}@example.invalid/rows")
        return Job(folder, command, attach=["--loops"], env=env, name=name)

    before = os.umask(0o022)
    try:
        failed = launch("failed", "0.01").finish(5)
        launch("refused", "0.02").finish(4)
    finally:
        os.umask(before)
    assert failed.outcome["restarts"] > 1 and received

    texts = {"alerts": "".join(received).encode()}
    for command in ("status", "report", "certify", "ls", "show"):
        for flags in ([], ["--json"]):
            result = CliRunner().invoke(app, [command, str(failed.run), *flags])
            texts[f"{command} {flags}"] = result.output.encode()
    CliRunner().invoke(app, ["report", str(failed.run), "--html", str(folder / "report.html")])
    assert (folder / "report.html").exists()
    texts |= {str(one): one.read_bytes() for one in folder.rglob("*") if is_public(one, tmp_path)}
    leaks = [
        (where, place)
        for where, text in texts.items()
        for place, secret in SECRETS.items()
        if secret.encode() in text
    ]
    assert leaks == []

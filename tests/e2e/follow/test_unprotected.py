"""A run whose snapshots are rejected says so in every view, with the object and the
remedy (I21).
"""

import json

import pytest
import torch

import unbroken
from tests.rigs.launch import run_job
from tests.rigs.tiny_run import end_agent
from unbroken.cli.status import command as print_status
from unbroken.core.ports import SystemClock
from unbroken.web.concerns import concerns_of
from unbroken.web.watcher import Options, Watcher

pytestmark = pytest.mark.usefixtures("runtime")

SCRIPT = """
import sys, torch, torch.distributed as dist, unbroken
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer, own = torch.optim.SGD(model.parameters()), {"hook": None}
run = unbroken.follow(sys.argv[1], model=model, optimizer=optimizer, rank_extras=own, lose_at_most="2 steps")
for step in run.steps(8):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    run.step()
    if run.completed == 2:
        run.save(wait=True)
    if run.completed == 3 and dist.get_rank() == 1:
        own["hook"] = print
"""  # noqa: E501


def follow_with(directory, extras, **options):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    run = unbroken.follow(
        directory, model=model, optimizer=optimizer, extras=extras, lose_at_most="1 step", **options
    )
    for _ in run.steps(6):
        optimizer.step()
        run.step()
        yield run


@pytest.mark.long
def test_I21_one_ranks_unstorable_value_shows_in_every_view(tmp_path, capsys):
    (tmp_path / "train.py").write_text(SCRIPT)
    alerts, directory = tmp_path / "alerts", tmp_path / "run"
    environment = {
        "UNBROKEN_HEALTH_NOTIFY": f"tee -a {alerts}",
        "UNBROKEN_HEALTH_INTERVAL_S": "0.5",
        "UNBROKEN_HEALTH_DIR": str(tmp_path),
    }
    done = run_job(
        "--json",
        "--nproc-per-node",
        "2",
        tmp_path / "train.py",
        directory,
        env=environment,
        code=None,
    )
    end_agent(directory)
    assert done.returncode == 5, "the last step is not stored"

    print_status(str(directory))
    view = Watcher(str(directory), Options(), SystemClock()).update()
    concerns = concerns_of(view, view.nodes(), view.read_s)
    lines = done.stderr.splitlines()
    (alert,) = (
        alert
        for alert in map(json.loads, alerts.read_text().splitlines())
        if "unprotected" in alert
    )
    views = {
        "log": next(line for line in lines[:-1] if "not protected" in line),
        "status": " ".join(capsys.readouterr().out.split()),
        "dashboard": " ".join(f"{one.text} {one.remedy}" for one in concerns),
        "webhook": alert["text"],
        "last line": lines[-1],
    }
    for name, text in views.items():
        assert "hook" in text and "state_dict()" in text, (name, text)
        assert "not protected since step 2" in text, (name, text)
    assert json.loads(done.stdout.splitlines()[-1])["unprotected"]["since"] == 2


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_I21_a_later_checkpoint_clears_the_warning(directory, capsys):
    extras = {"hook": None}
    for run in follow_with(directory, extras):
        extras["hook"] = print if run.completed == 3 else None
    assert "protected again" in capsys.readouterr().err.partition("not protected since step")[2]
    print_status(str(directory), as_json=True)
    assert json.loads(capsys.readouterr().out)["unprotected"] is None


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_I21_the_option_stops_the_run_at_the_first_rejected_snapshot(directory):
    extras = {"hook": None}
    with pytest.raises(unbroken.GaveUp, match=r"not protected since step .*hook"):
        for run in follow_with(directory, extras, if_unprotected="stop"):
            extras["hook"] = print if run.completed >= 3 else None
    assert run.completed == 3
    run.close()

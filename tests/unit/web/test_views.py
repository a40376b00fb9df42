"""What the dashboard reads from a folder and concludes, on a virtual clock."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import msgspec
import pytest

from tests.rigs.large_job import ECC, HOT, write_health
from tests.rigs.timed_run import TimedRun
from unbroken.core.journal.corruption import Corruption
from unbroken.planner.quantities import Money
from unbroken.reporting.commands import Change
from unbroken.reporting.launches import Launch, Round
from unbroken.reporting.ledger import read_ledger
from unbroken.store import paths
from unbroken.store.tiers.disk import DiskTier
from unbroken.web.concerns import concerns_of
from unbroken.web.dashboard import dashboard_page
from unbroken.web.reports import report_page
from unbroken.web.view import Exposure
from unbroken.web.watcher import Options, Watcher
from unbroken.worker.attach.shown_command import shown

MARKUP = '<img src=x onerror="alert(1)">'


@pytest.fixture
def run(tmp_path: Path) -> TimedRun:
    """A live run at step 30, with a checkpoint of step 20. Its loss is the step's number."""
    run = TimedRun(tmp_path / "run")
    run.start()
    run.train(20, loss=float)
    run.commit()
    run.train(10, loss=float)
    run.renew_lease()
    return run


@pytest.fixture
def watcher(run: TimedRun) -> Watcher:
    # A second of the job costs 1.
    return Watcher(str(run.folder), Options(price=Money(3600 / 8)), run)


def concerns(watcher: Watcher) -> dict[str, str]:
    view = watcher.update()
    return {
        one.kind: f"{one.text} {one.command}"
        for one in concerns_of(view, view.nodes(), view.read_s)
    }


def test_following_reads_each_line_once_and_agrees_with_one_read(run, watcher, monkeypatch) -> None:
    read, sizes = DiskTier.read, []

    def counted(tier, path, *args):
        data = read(tier, path, *args)
        sizes.append(len(data) * ("journal" in path))
        return data

    for base in (25, 28, None, 40):
        run.start(base or run.step - 2, killed=True)
        if base is None:
            run.event("continued")
        for _ in range(3):
            run.train(4, loss=float)
            with monkeypatch.context() as patch:
                patch.setattr(DiskTier, "read", counted)
                history = watcher.update().history
            assert history.ledger == read_ledger(run.repository)
    assert sum(sizes) == sum(path.stat().st_size for path in run.folder.rglob("journal/*"))
    curve = history.curve("loss")
    assert curve.kept.tolist() == [[step, step] for step in range(1, 53)]
    assert [(part[0, 0], part[-1, 0]) for part in curve.discarded] == [(25, 30), (28, 37), (40, 50)]


def test_a_failure_shows_before_the_next_steps_reach_the_file(run, watcher) -> None:
    watcher.update()
    run.now_s += 3
    run.open(20)
    watcher.update()  # the journal has no line yet
    run.event("recovery", {"detect": run.monotonic() - 2}, rank=1, signals={"1": "SIGKILL"})
    run.renew_lease()
    assert list(concerns(watcher)) == ["recovering"]
    page = dashboard_page(watcher.view, watcher.view.read_s)
    assert (
        "(rank 1: SIGKILL) and cost 13.0 s (13.00 at 450.00 per GPU-hour). The run resumed from "
        "step 20." in page
    )


def test_checkpoints_stand_in_for_steps_that_are_not_journalled(run, watcher) -> None:
    run.start(20)
    for step in (40, 50):
        run.step, run.now_s = step, run.now_s + 10
        run.commit()
        ledger = watcher.update().history.ledger
        assert ledger.step == step and ledger == read_ledger(run.repository)


def test_a_replaced_folder_is_read_again(run, watcher) -> None:
    watcher.update()
    shutil.rmtree(run.folder)
    other = TimedRun(run.folder)
    other.start()
    other.train(3)
    assert watcher.update().history.ledger.step == 3


def test_a_stall_begins_at_the_last_step_and_ends_with_the_next(run, watcher) -> None:
    run.now_s += 299
    assert concerns(watcher) == {}
    run.now_s += 2
    assert "5.0 min" in concerns(watcher)["stalled"]
    run.renew_lease(last_applied=31)
    assert concerns(watcher) == {}


def test_progress_that_is_not_in_the_journal_yet_is_no_stall(run, watcher) -> None:
    run.now_s += 400
    run.renew_lease(last_applied=200)
    assert concerns(watcher) == {}


def test_a_job_that_is_started_again_has_not_stalled(run, watcher) -> None:
    run.now_s += 7200
    assert list(concerns(watcher)) == ["dead"]
    run.renew_lease(since=run.utc(), workers=0)
    assert list(concerns(watcher)) == ["recovering"]


def test_dead_stopped_and_finished_runs(run, watcher) -> None:
    (run.folder / paths.WRITER).unlink()
    assert list(concerns(watcher)) == ["dead"]
    run.event("stopped", signal="SIGTERM")
    assert "SIGTERM" in concerns(watcher)["stopped"]
    run.start(30)
    run.train(970)
    run.event("closed")
    assert (
        concerns(watcher) == {}
        and "finished" in dashboard_page(watcher.view, watcher.view.read_s).partition("</title>")[0]
    )


def test_a_crash_loop_needs_action_until_the_run_gets_past_it(run, watcher) -> None:
    for _ in range(3):
        run.start(20, killed=True)
        run.train(10)
    run.renew_lease()
    assert list(concerns(watcher)) == ["crash_loop"]
    run.train(1)
    assert list(concerns(watcher)) == ["frequent_failures"]


@pytest.mark.parametrize(
    ("quick_steps", "age_s", "expected"), [(100, 7200, True), (0, 0, True), (0, 7200, False)]
)
def test_a_quick_view_asks_for_the_history_if_that_is_short_or_failures_are_frequent(
    run, watcher, monkeypatch, quick_steps, age_s, expected
) -> None:
    monkeypatch.setattr("unbroken.web.watcher.QUICK_HISTORY_STEPS", quick_steps)
    watcher.update(with_history=False)
    assert not watcher.needs_history()
    for _ in range(3):
        run.start(20, killed=True)
        run.train(10)
    run.now_s += age_s
    run.renew_lease()
    watcher.update(with_history=False)
    assert watcher.needs_history() == expected


def test_a_failed_checkpoint_needs_action_until_one_succeeds(run, watcher) -> None:
    run.event("save_failed", reason="no space left")
    assert "no space left" in concerns(watcher)["save_failed"]
    run.commit()
    assert concerns(watcher) == {}


def test_nodes_with_their_health_and_what_their_loss_would_cost(run, watcher) -> None:
    run.start(20, killed=True)  # an outage of 5 s
    run.train(10)
    run.renew_lease(
        nodes=4, clocks={"peer": [{"first_rank": 2, "last_rank": 5, "generation": 1, "step": 28}]}
    )
    write_health(run, 4, {2: ECC, 3: HOT}, name="a b{}")
    found = concerns(watcher)
    assert list(found) == ["node_failing", "node_suspect"] and found["node_failing"].endswith(
        f"unbroken drain {run.folder} 'a b2'"
    )
    on_disk, on_peer = Exposure("disk", 10, 15, Money(15)), Exposure("peer", 2, 7, Money(7))
    assert [node.exposure for node in watcher.view.nodes()] == [on_disk, on_peer, on_peer, on_disk]
    assert watcher.view.snapshots() == {"disk": 20}, "peers have only some ranks"


def test_a_script_that_only_uses_the_launcher(run, tmp_path) -> None:
    (tmp_path / "launches").mkdir()
    now_s = run.epoch_s + run.now_s
    launch = Launch(now_s - 60, [Round(now_s - 50, now_s - 10, ranks=4, nodes=2)])
    (tmp_path / "launches/1.json").write_bytes(msgspec.json.encode(launch))
    watcher = Watcher(str(tmp_path), Options(), run)
    assert concerns(watcher) == {} and "80.0%" in dashboard_page(watcher.view, now_s)
    run.now_s += 600
    assert list(concerns(watcher)) == ["dead"]


@pytest.mark.parametrize(
    "folder",
    sorted(Path(__file__).parents[2].glob("golden/v*/run")),
    ids=lambda folder: folder.parent.name,
)
def test_released_folders(run, folder) -> None:
    view = Watcher(str(folder), Options(), run).update()
    assert f"{view.history.ledger.ettr:.1%}" in dashboard_page(view, view.read_s)


def test_the_pages_show_the_command_and_its_changes_without_credentials(run, watcher) -> None:
    secrets = ["--hub_token", "one", "wandb.api_key=two", "--url", "https://me:three@host"]
    for words in (["--lr", "1e-3", "--bf16"], ["--lr", "2e-4", "--name", MARKUP]):
        run.start(run.step, command=shown(["train.py", "--tokenizer", "gpt2", *secrets, *words]))
        run.train(5)
    view = watcher.update()
    commands = view.history.commands
    assert commands.newest.startswith(
        "train.py --tokenizer gpt2 --hub_token HIDDEN wandb.api_key=HIDDEN --url HIDDEN --lr 2e-4"
    )
    assert commands.changes == [Change(35, f"--lr 2e-4 --name '{MARKUP}' (was --lr 1e-3 --bf16)")]
    for page in (dashboard_page(view, view.read_s), report_page(view)):
        assert "<code>train.py --tokenizer" in page and "(was --lr 1e-3" in page
        assert "<img" not in page


def test_the_pages_have_one_word_for_repeated_steps(run, watcher) -> None:
    run.start(20, killed=True)
    run.train(15, loss=float)
    view = watcher.update()
    for page in (dashboard_page(view, view.read_s), report_page(view)):
        assert "recomputed" in page and not re.search("redone|rolled back", page)


def test_users_text_stays_text(run, tmp_path) -> None:
    run.event("metrics", **{MARKUP: 1.5})
    run.event("stopped", signal=MARKUP)
    run.start(30)
    run.event("save_failed", reason=MARKUP)
    run.renew_lease()
    write_health(run, 2, {0: ECC}, name=MARKUP + "{}")
    view = Watcher(str(run.folder.rename(tmp_path / MARKUP)), Options(), run).update()
    for page in (dashboard_page(view, view.read_s), report_page(view)):
        assert b"<img" not in page.encode() and 'onerror="' not in page and "(&lt;img" in page


def test_the_age_of_the_last_step_is_shown_in_every_state(run, watcher) -> None:
    def age(view) -> tuple[str, str]:
        return re.search(
            r'<h2>Last step</h2><b(?: class="(\w+)")?>(.*?)</b>', dashboard_page(view, view.read_s)
        ).groups()

    run.now_s += 12
    assert age(watcher.update(with_history=False)) == age(watcher.update()) == (None, "12 s ago")
    run.now_s += 28
    assert age(watcher.update()) == ("watch", "40 s ago")
    run.start(20, killed=True)
    run.renew_lease(since=run.utc())
    assert age(watcher.update()) == ("watch", "45 s ago"), "a restart is not a step"
    run.train(2)
    assert age(watcher.update()) == (None, "0 s ago")
    run.renew_lease(last_applied=25)  # the job dies before these steps reach the journal
    run.now_s += 3 * 3600
    assert age(Watcher(str(run.folder), Options(), run).update()) == (None, "3.0 h ago")


def test_a_script_that_ended_has_finished_even_if_its_length_is_unknown(tmp_path) -> None:
    run = TimedRun(tmp_path, total_steps=0)
    run.start()
    run.train(5)
    run.event("closed")
    view = Watcher(str(tmp_path), Options(), run).update()
    page = dashboard_page(view, view.read_s)
    assert "<title>finished" in page and "ETA" not in page and "--total-steps" not in page


def test_a_corruption_is_described_once_in_a_report(run, watcher) -> None:
    found = Corruption(step=30, kind="state", reason="replicas differ", verified_step=20)
    run.event("corruption", **msgspec.to_builtins(found))
    assert report_page(watcher.update()).count(str(found)) == 1
    run.event("rollback", reason=str(found))
    run.start(20)
    # The markers' hints.
    page = re.sub("<title>.*?</title>", "", report_page(watcher.update()))
    assert page.count(str(found)) == 1


@pytest.mark.parametrize(("kind", "expected"), [("stuck", ["late"]), ("working", [])])
def test_a_late_rank_is_shown_long_before_the_run_is_stalled(run, watcher, kind, expected) -> None:
    run.now_s += 12
    run.renew_lease(
        late={"kind": kind, "rank": 1, "text": f"Rank 1 is at {MARKUP}.", "seconds": 12}
    )
    assert list(concerns(watcher)) == expected
    page = str(dashboard_page(watcher.view, watcher.view.read_s))
    assert "Rank 1 is at &lt;img" in page
    assert watcher.view.status.step_age_s == pytest.approx(12, abs=0.1)

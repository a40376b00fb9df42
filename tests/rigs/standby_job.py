"""Launch tests/scripts/with_standbys.py, and let a rank die once a hot standby waits."""

import unbroken
from tests.rigs.launch import start_job
from tests.rigs.launched import WARM
from tests.rigs.paths import SCRIPTS
from tests.rigs.waiting import wait_until

SCRIPT = (SCRIPTS / "with_standbys.py").read_text()


def train_with_standbys(folder, mode, ranks, *flags, until="", before_kill=lambda pids: None):
    """Run the script, and let rank 0 die once the launcher has printed `until`.

    Returns its stderr and the pids by event.
    """
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    if not until:
        (folder / "killed").touch()
    process = start_job(
        "--nproc-per-node",
        str(ranks),
        *WARM,
        *flags,
        folder / "train.py",
        folder,
        mode,
        folder=folder,
    )
    try:
        wait_until(
            lambda: until in (folder / "err").read_text() or process.poll() is not None, until, 240
        )
        if until:
            wait_until(
                lambda: 6 in (saved.step for saved in unbroken.open(folder / "run").steps()),
                "the checkpoint",
                240,
            )
            early = (folder / "log").read_text().split()[1::2]
            before_kill(early)
        (folder / "go").touch()
        out, err = process.communicate(240)
    finally:
        process.kill()
    assert process.returncode == 0, err
    ended = [
        line.split()[1]
        for line in (folder / "log").read_text().splitlines()
        if line.startswith("end")
    ]
    assert all(out.count(f"hello from {pid}\n") == 1 for pid in ended), (
        "a standby's early output appears when it is promoted"
    )
    return err, [pid for pid in ended if until and pid not in early]

"""Train until a signal comes: `monitored_run.py DIR [SLOW_RANK]`.

There is no periodic snapshot, unless MONITORED_INTERVAL is set. Rank 0 appends the time of each
step to a file named `times`.
"""

import os
import sys
import time
from pathlib import Path

from tests.rigs.tiny_run import loss_of, open_run

SLOW_UNIT_S = 0.5
"""On a saturated CPU, a straggler must take four times as long as the median rank, which then needs
about 0.05 s.
"""

if __name__ == "__main__":
    run = open_run(
        sys.argv[1],
        units=4,
        lose_at_most=os.environ.get("MONITORED_INTERVAL", "100000 steps"),
        total_steps=100_000,
    )
    # After the run is open, so that a spare's hot standby gets that far.
    folder, rank = Path(sys.argv[1]).parent, os.environ["RANK"]
    (folder / f"rank{rank}.pid").write_text(str(os.getpid()))
    for batch in run:
        for micro in batch:
            time.sleep(
                SLOW_UNIT_S
                if rank in sys.argv[2:]
                else float(os.environ.get("MONITORED_UNIT_S", "0.005"))
            )
            micro.backward(loss_of(run.model, micro))
        if run.step(clip_grad_norm=1.0) and os.environ["RANK"] == "0":
            with (folder / "times").open("a") as times:
                print(time.time(), file=times)

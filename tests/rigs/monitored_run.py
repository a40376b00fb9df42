"""Train until a signal comes, with no periodic snapshot: `monitored_run.py DIR [SLOW_RANK]`."""

import os
import sys
import time
from pathlib import Path

from tests.rigs.tiny_run import loss_of, open_run

if __name__ == "__main__":
    Path(sys.argv[1]).with_name(f"rank{os.environ['RANK']}.pid").write_text(str(os.getpid()))
    run = open_run(sys.argv[1], units=4, lose_at_most="100000 steps", total_steps=100_000)
    for batch in run:
        for micro in batch:
            time.sleep(0.15 if os.environ["RANK"] in sys.argv[2:] else 0.005)
            micro.backward(loss_of(run.model, micro))
        run.step(clip_grad_norm=1.0)

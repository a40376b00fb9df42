"""A real training as the script of a worker in a `SimulatedJob`."""

import torch

from tests.rigs.tiny_run import loss_of, open_run

STEPS = 3


def committing_script(directory, fault=lambda worker, step: None, steps=STEPS):
    """Return a script that commits each step.

    It ends with the exit code that `fault` returns, without closing its run.
    """

    def script(worker):
        torch.manual_seed(0)
        worker.run = run = open_run(
            directory(worker) if callable(directory) else directory, total_steps=steps
        )
        try:
            for batch in run:
                for micro in batch:
                    micro.backward(loss_of(run.model, micro))
                yield
                if code := fault(worker, batch.step):
                    return code
                run.step()
                run.save(wait=True)
        finally:
            if run._session.is_active:  # the process is gone
                run._session._supersede()

    return script

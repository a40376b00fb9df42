"""A user's own `sitecustomize`, which kills workers of a job that knows nothing of tests, and records its steps.

SABOTAGE is a list such as "step:5:1,evaluate:8:1,save:12:0" of moments, steps and ranks. Each fires once. The action "hold" in a fourth
field waits for a signal instead. Records go to the folder SABOTAGE_DIR.
"""

import builtins
import functools
import os
import signal
import sys
import time

builtins.SABOTEUR = True


def record(what, step):
    with open(os.path.join(os.environ["SABOTAGE_DIR"], "events"), "a") as file:
        file.write(f"{what} {step} {time.monotonic()} {os.getpid()}\n")


def reach(moment, step):
    if "SABOTAGE_DIR" not in os.environ:
        return
    rank = os.environ.get("RANK") or os.environ.get("LOCAL_RANK", "0")
    if moment == "step" and rank == "0":
        record("step", step)
    for plan in os.environ.get("SABOTAGE", "").split(","):
        fired = os.path.join(os.environ["SABOTAGE_DIR"], plan)
        if plan.split(":")[:3] == [moment, str(step), rank] and not os.path.exists(fired):
            open(fired, "w").close()
            if plan.endswith(":hold"):
                hold(step)
            else:
                record("kill", step)
                os.kill(os.getpid(), signal.SIGKILL)


def hold(step):
    """Wait until the test has done its part."""
    record("hold", step)
    while not os.path.exists(os.path.join(os.environ["SABOTAGE_DIR"], "release")):
        time.sleep(0.01)


def before(owner, name, moment, step_of):
    original = getattr(owner, name)

    @functools.wraps(original)
    def method(*args, **kwargs):
        reach(moment, step_of(*args))
        return original(*args, **kwargs)

    setattr(owner, name, method)


def in_callbacks(module):
    before(module.CallbackHandler, "on_step_end", "step", lambda handler, args, state, *_: state.global_step)
    before(module.CallbackHandler, "on_prediction_step", "evaluate", lambda handler, args, state, *_: state.global_step)


def in_trainer(module):
    before(module.Trainer, "_save_rng_state", "save", lambda trainer, *_: trainer.state.global_step)  # the folder is half written


def in_lightning(module):
    before(module._AutomaticOptimization, "_optimizer_step", "step", lambda loop, *_: loop.trainer.global_step + 1)


def in_lightning_evaluation(module):
    before(module._EvaluationLoop, "_evaluation_step", "evaluate", lambda loop, *_: loop.trainer.global_step)


def in_lightning_save(module):
    before(module.TorchCheckpointIO, "save_checkpoint", "save", lambda io, checkpoint, *_: checkpoint["global_step"])


def in_torchtitan(module):
    before(module.Trainer, "train_step", "step", lambda trainer, *_: trainer.step)


def in_torchtitan_save(module):
    before(module.CheckpointManager, "dcp_save", "save", lambda manager, *_: manager.states["train_state"].step)


PATCHES = {
    "transformers.trainer_callback": in_callbacks,
    "transformers.trainer": in_trainer,
    "lightning.pytorch.loops.optimization.automatic": in_lightning,
    "lightning.pytorch.loops.evaluation_loop": in_lightning_evaluation,
    "lightning.fabric.plugins.io.torch_io": in_lightning_save,
    "torchtitan.trainer": in_torchtitan,
    "torchtitan.components.checkpointer.dcp": in_torchtitan_save,
}


class Finder:
    def find_spec(self, name, path=None, target=None):
        if name not in PATCHES:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)))
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            PATCHES[name](module)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder())

"""Protect an *external loop*: a training loop that belongs to the script or to a trainer.

Examples are Hugging Face's Trainer, and a `for` loop under `unbroken.follow`. Unlike a loop of
`unbroken.Run`, it fetches its data and reduces its gradients itself, and only reports its steps.
In `own_loops`, `OwnLoop` and `OwnLoopData`, "own" means the script's own.

Start at `own_loop.py`. `loop_state.py` has the order of a restore, `step_queue.py` the journalling
of steps, and `step_checks.py` their checks.
"""

"""The code that runs in a training process. Its main packages, from the highest layer down:

own_loops, run_loop    the drivers: of a script's or framework's loop, and of `Run`
session                opens, recovers and closes a run. Start here.
rescue                 turns the last boundary into a snapshot after a failure
snapshots, integrity   take snapshots, and check the numbers
recovery               reads a stored state
launches               compares a start with the earlier ones
observer               the events through which the job's files and `unbroken check` take part
collectives            connects the ranks

Decisions that span several modules:

- `Run` sums gradients along a fixed tree: With the sums of each host merged first, the tree has a
  ring's traffic or less. Fixed-point sums would double the bytes and lose range. A missing gradient
  counts as +0.0, so the sign of zero does not depend on ranks.
- Leave a memory snapshot unheld until it is copied, or if it is in the last slot: Two slots then
  suffice, and no checkpoint waits for a peer copy.
- Checkpoint step 0: A restart must not depend on the script drawing the same initial weights.
- Find NaN late, then replay in place: Scanning all gradients costs a pass per step. Replay is
  deterministic, so it needs no stored decision and no launcher.
- Sample late ranks from a thread: `faulthandler` reads stacks without the GIL, which can crash a
  process that is running Python code.
- Steer from a child process: A thread would share the GIL with training, and could not be ended.
- A node's workers and its agent share a session: With the kernel's autogroups, a low priority
  counts only inside a session. Each has its own process group. An agent that a spare starts early
  has its own session, and so does not yield there.
- Try a spare before two devices or nodes exchange ranks: An exchange proves more, but costs one
  more failure, and a hang takes minutes. Hardware that was only suspected therefore stays a spare.
- Restart all workers by default: Survivors keep stale local variables, and a new rank would wait
  forever in the script's own set-up collectives. NCCL does not notice a dead local peer, so
  survivors need an abort monitor.
- A spare starts its agent early, and a resume allocates new slots in the background: The agent's
  imports and the slots' pages would otherwise delay the first step (`agent/warm.py`).
"""

"""Integrations with other training libraries.

Import each by name: `unbroken` itself imports none of them.

Most are subclasses of `Adapter`, which reports a library's loop to a run, so start at `adapter.py`.
`follow.py` is the adapter for a plain PyTorch loop, and `attaching.py` adds one under `--attach`.
`dcp` only stores the state dicts that a script passes to `torch.distributed.checkpoint`.

Decisions that span several modules:

- Callbacks wrap private trainer methods: No event exposes the data position, and some libraries
  build the trainer themselves. Version ranges are checked for this reason.
- JAX runs on a `Store`, without the agent: `Session` and the snapshot slots are built on torch
  tensors and process groups.
- Save a trainer's further tensors only once they change: A frozen teacher would double a snapshot.
- No Lightning `CheckpointIO`: The dict that it receives lacks the random state and the data
  position.
- Store Megatron's blocks as separate, flattened pieces: A range of the distributed optimizer is no
  box of a tensor that is split by columns. The price is a fixed tensor-parallel size.
- Intercept engines after they build their state dicts: From there, one `dcp.save` serves them all.
- An imported run counts from 0: The certificate cannot vouch for another trainer's steps.
"""

"""Recovery policies: who computes which units, and how a `Run` continues after it has lost ranks.

Start at `base.Policy`. Under the default, `barrier.py`, all ranks wait for a replacement.

Under the async and shadow policies (docs/python.md#recovery-policies), the survivors keep training.
`asynchronous.py` repeats `Session.regroup` until it succeeds. The decisions are in
`core/order/deal.py`.

1. The launcher sends a *notice* that names the lost ranks. The survivors meet in a process group
   named after it (`membership.py`), and are renumbered. To the agent they are a smaller job.
2. They compare what they have applied and computed. Ranks that are behind, and replacements,
   receive the newest live state (`heal.py`).
3. Every rank keeps the journal records since the last checkpoint. When a snapshot is due or a
   replacement joins, the group opens a generation at that checkpoint and writes the records again,
   as after the loss of an agent. The stored format therefore knows nothing of policies.
"""

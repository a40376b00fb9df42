"""When a rank takes a snapshot, and how it gets into a slot.

`decision.py` chooses what a boundary does, from the two schedules and the ranks' flags.
`snapshotter.py` owns the snapshots and their outcomes, and `slot_pool.py` the slots.
"""

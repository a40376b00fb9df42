"""The worker's side of restoring and saving: the agent connection, restore plans, snapshots and the
journal.
"""

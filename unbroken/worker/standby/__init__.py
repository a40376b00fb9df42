"""A hot standby's own side: where it waits, and how it becomes a worker.

`record/side_effects.py` and `native_writes` keep it from the job's files.
"""

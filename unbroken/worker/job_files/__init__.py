"""The files of an attached job, at its first start, a restart, a hot standby and `unbroken check`.

1. A repeated step finds the outputs as its first attempt did (`undo.py`).
2. A repeated set-up does no one-off work on the user's data twice (`repeats.py`), takes no
   half-written cache for a whole one (`unfinished.py`) and destroys no result (`keeper.py`, I27).

Where we cannot ensure one of these, the job stops and names the file.

    what happened      the entries of the launch record (`record/entries.py`)
    what a path is     `classify.py`, pure
    what to do         `decide.py`, pure
    old versions       `versions.py`

In a worker, `hooks.py` reports Python's calls to the `JobFiles` of `process.py`. Start reading
there. The launcher runs `keeper.py`, which also covers native code and child processes, but only in
the job's own output folders.
"""

"""What the outermost `unbroken run --attach` of a node does for its command.

A pure state machine decides what starts again: read `state.py`, `events.py` and then `rules.py`.
Its driver is `pool/command.py`. `service.py` gives each training its run folder, keeps the job's
files while code is repeated, and refuses a second launch.
"""

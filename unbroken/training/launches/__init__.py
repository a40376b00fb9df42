"""Connect a start of the workers to the earlier ones: which run it opens, and whether it may.

A *launch* is one execution of `unbroken run`, with all its automatic restarts. Start reading at
`relaunch.py`, which compares a new launch with the one that has trained the run.
"""

"""One process's part in a run: how it recovers, restores and saves.

Start at `session.Session.recover`. The code here serves `Run`, and also an *external* or *followed*
loop, which belongs to a script or trainer. A *policy that continues* is `--policy async` or
`shadow`: after a rank is lost, the survivors *regroup* and train on with their live state.
"""

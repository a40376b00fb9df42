"""The code that runs in a training process.

`run_loop` is the driver of `Run`, and `own_loops` that of loops which belong to the script or a
framework. The rest serves both. Start at `session`.
"""

"""Save and restore the position of a script's or trainer's own loader, and its dataset's state.

Start at `framework.FrameworkLoader`. `Run` has its own loaders, in `training/run_loop/data`.
"""

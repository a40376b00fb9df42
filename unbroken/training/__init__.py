"""The code that runs in a training process, from high to low:

own_loops, run_loop    the drivers: of a script's or framework's loop, and of `Run`
session                opens, recovers and closes a run. Start here.
rescue                 turns the last boundary into a snapshot after a failure
snapshots, integrity   take snapshots, and check the numbers
recovery               reads a stored state
collectives            connects the ranks
"""

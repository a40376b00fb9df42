"""`unbroken.Run`, which drives the loop and reduces the gradients itself.

Start at `run.py`, then `stepper.py`.
"""

"""The state that a trainer, its callbacks and its model hold without having registered it, such as a reference model or an average.

`walk` finds it, `changes` tells which of it training has changed, and `held_state` saves and restores that part.
"""

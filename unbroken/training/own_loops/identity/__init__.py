"""Tell whether a launch has the initial weights and the data that its run was created with.

A user may point another experiment at an old run folder by mistake (invariant I24). Start at `job`.
"""

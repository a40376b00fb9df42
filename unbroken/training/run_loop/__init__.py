"""`unbroken.Run`, which drives the loop and reduces the gradients itself.

Start at `run.py`, then `stepper.py`.

A unit's data and random numbers depend only on (seed, step, unit), gradients are summed in a fixed
order, and an update is applied by all ranks or by none. The weights therefore do not show who
computed a unit, or how often it was tried. A *deal* says which rank computes which units of a step,
and a rank's *block* is its units. A *pass* is one iteration over them. A step has several passes
only under `run.update()`. An *attempt* here is one try at a step, and not a restart.

1. `Run` yields this rank's block of units. `micro.backward` scales the loss, runs backward and adds
   the gradient into a fixed binary tree over units.
2. During the last backward, all-to-alls exchange the partial sums of each 25 MiB bucket: first
   inside each host, then in groups of at most 16 across hosts. Each rank finishes the tree on its
   slice, and gathers return the result in place. One more gather carries the losses, sample digests
   and stop requests.
3. All ranks unscale, clip and apply the update.
4. If a collective fails, the rank drops its process group, so that its peers fail too. If no rank
   has applied the step, all retry. Otherwise the recovery policy decides (`policies`).
"""

"""Tell the trackers when a restart repeats code on its way to the saved step: the start of an outer
loop's iteration, or Lightning's start hooks.

The earlier start has logged that code already. The restart runs it with the snapshot's weights, so
its values are wrong and may even come at other steps, as the episodes of a rollout do.
"""

import threading

REPEATING = threading.Event()
"""Set by an adapter while such code runs. The hooks of the trackers then drop what it logs."""

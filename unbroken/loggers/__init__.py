"""Metric sinks: the files and trackers that `log_to=` and `unbroken logs` write a run's metrics to.

Each sink receives every step once and in order, from the journal, after a checkpoint has covered
it. Steps that a restart has discarded before then never reach it.

To write your own, implement the three methods of `Sink` and pass the object as `log_to=`.
"""

from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo, Sink

__all__ = ["Row", "RunInfo", "Sink"]

"""Metric sinks.

Each receives every committed step of the surviving lineage from the journal, once and in order.

To write your own, implement the three methods of `Sink` and pass the object as `log_to=`.
"""

from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo, Sink

__all__ = ["Row", "RunInfo", "Sink"]

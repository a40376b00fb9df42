"""HTML views of a run, the dashboard that serves them, and its Prometheus metrics.

Only `server` and `metrics` need the `web` extra.
"""

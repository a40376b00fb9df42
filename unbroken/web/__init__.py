"""HTML views of a run, the dashboard that serves them, and its Prometheus metrics.

A `watcher.Watcher` reads a run folder into a `view.View`. `dashboard` renders that as a page,
`chart_data` as chart points and `metrics` for Prometheus, and `server` serves all three. Only
`server` and `metrics` need the `web` extra.
"""

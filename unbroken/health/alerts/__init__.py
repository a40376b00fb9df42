"""Deliver alerts to `health_notify`: a chat service, another URL or a command.

An alert is a JSON document with `text`, `time` and `run`. The health monitor and the launcher raise
those about problems, `job_events` those about a recovery, and `cluster/end_alert.py` the last one.
`outbox.notify` queues an alert, and a thread sends it with `delivery.deliver`, in the form that
`services` gives it.

A target holds a token, so no message, log or journal may quote it. This package imports no torch,
because the monitor's process uses it.
"""

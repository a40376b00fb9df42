"""Checks of hosts, devices and storage. This package reports risks and never acts on them.

docs/output.md#which-findings-count lists the findings that are failing, and those that are suspect.
"""

"""Integrations with other training libraries.

Import each by name: `unbroken` itself imports none of them.
"""

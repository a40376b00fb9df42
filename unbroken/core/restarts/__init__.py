"""Failures, and the pure rules that decide what follows one."""

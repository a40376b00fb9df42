"""Estimate what failures cost a job. This package returns advice and never acts on a run.

A `Scenario` describes the job and its cluster. `unbroken plan` compares recovery policies with
closed formulas (`strategies`), and `unbroken simulate` runs them through faults (`simulator`). A
running job chooses its snapshot interval with `tuning` and `steering`.

The main result is the *ETTR* (effective training time ratio): the share of the wall time that goes
into steps which are kept. A *stall* is the time for which training waits for a snapshot.
"""

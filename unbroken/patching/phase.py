"""The phases of a process that runs a user's program."""

from __future__ import annotations

from enum import Enum


class ProcessPhase(Enum):
    """What a user's program is doing, as far as our hooks are concerned.

    A first start goes through `FIRST_SET_UP`, `TRAINING` and `AFTER_TRAINING`. A restart goes
    through `REPEATED_SET_UP` and `REPEATED_STEPS` instead of the first.

    Attributes:
        FIRST_SET_UP: The code before the training runs, and no earlier start has got past it.
        REPEATED_SET_UP: A restart runs code again that a training has followed, so its outputs
            exist already. That includes the finished trainings before the interrupted one.
        STANDBY: A hot standby runs that code ahead of time, while the job is still training.
        TRAINING: The program computes steps that no earlier start has computed.
        REPEATED_STEPS: A restart computes the steps that were lost in the failure.
        AFTER_TRAINING: A training has ended. The program evaluates, saves or prepares another.
        UNPROTECTED: The program trains, but no adapter follows it, so it has no snapshots.
    """

    FIRST_SET_UP = "first set-up"
    REPEATED_SET_UP = "repeated set-up"
    STANDBY = "standby"
    TRAINING = "training"
    REPEATED_STEPS = "repeated steps"
    AFTER_TRAINING = "after training"
    UNPROTECTED = "unprotected"

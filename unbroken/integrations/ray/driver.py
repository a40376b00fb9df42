"""What the workers of a standing Ray cluster know of their driver. `standing.py` passes it on."""

from __future__ import annotations

from msgspec import Struct

DRIVER = "RAY_UNBROKEN_DRIVER"
"""The environment variable through which the workers of a standing cluster get the `Driver`."""


class Driver(Struct, frozen=True):
    """One start of the program that has called `ray.init`. `launch` names its gateway."""

    launch: str
    pid: int
    attempt: int
    error_file: str
    settings_file: str

    def round(self, num_moves: int) -> str:
        """Return the `ROUND_VARIABLE` after rank 0 has changed nodes `num_moves` times."""
        return f"{self.launch}/{num_moves:09d}/{self.attempt:09d}"

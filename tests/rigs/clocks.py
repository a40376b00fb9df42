"""Clocks that advance only when the code under test sleeps."""


class VirtualClock:
    """Calls `meanwhile` with the time at each sleep."""

    def __init__(self, meanwhile=lambda now_s: None):
        self.now_s, self._meanwhile = 0.0, meanwhile

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds
        self._meanwhile(self.now_s)


class JumpingClock:
    """A clock that moves by sleeping only."""

    def __init__(self) -> None:
        self.now = 0.0
        self.slept: list[float] = []

    def monotonic(self) -> float:
        return self.now

    def utc(self) -> str:
        return "2026-01-01T00:00:00.000Z"

    def sleep(self, seconds: float) -> None:
        self.slept.append(seconds)
        self.now += seconds

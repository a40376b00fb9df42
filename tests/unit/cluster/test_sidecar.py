"""A sidecar is restarted with a growing delay, and given up in the end."""

from unbroken.cluster.sidecar import supervise


class Closing:
    """An event that records each wait instead of waiting."""

    def __init__(self):
        self.waits, self.is_closing = [], False

    def is_set(self):
        return self.is_closing

    def wait(self, seconds):
        self.waits.append(seconds)
        return self.is_closing


def test_only_failures_double_the_delay_and_the_fifth_is_the_last(capsys):
    closing, results = Closing(), [None, 1, None, 0, OSError("no memory"), -9, 1]

    def run():
        if isinstance(result := results.pop(0), OSError):
            raise result
        return result

    supervise("dashboard", run, closing, 1, "it stays off")
    assert closing.waits == [1, 1, 2, 2, 4, 8, 16]
    warnings = capsys.readouterr().err.splitlines()
    assert len(warnings) == 5
    assert warnings[2].endswith(
        "The dashboard stopped (no memory). Training continues, and it will be restarted."
    )
    assert warnings[4].endswith(
        "The dashboard stopped (exit code 1). Training continues, and it stays off."
    )


def test_an_exit_while_the_launcher_ends_is_no_failure(capsys):
    closing = Closing()

    def run():
        closing.is_closing = True
        return -9

    supervise("health monitor", run, closing, 1, "")
    assert closing.waits == [1, 1]
    assert not capsys.readouterr().err

"""The unmodified scripts with loops of their own, and the results that they write."""

from tests.rigs.attached import UNMODIFIED

LOOPS = UNMODIFIED / "loops"


def loop_results(job):
    found = {path.name: path.read_text() for path in job.folder.glob("out-*")}
    assert found
    return found

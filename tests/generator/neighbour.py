"""Another training below the job's working directory. Only its files are simulated."""

from tests.generator.oracle import read_files

MARK = b"the neighbour's weights"


class Neighbour:
    """Keeps its best and its last model, and saves whenever the job is in a set-up."""

    def __init__(self, work, name):
        self._work = work
        self._name = name
        self._step = 0
        self._files = {}

    def save(self):
        folder = self._work / self._name
        folder.mkdir(parents=True, exist_ok=True)
        self._step += 1
        weights = b"%s %d" % (MARK, self._step)
        for name in self._files:
            if name.startswith("best"):
                (folder / name).unlink(missing_ok=True)
        self._files = {f"best-loss-{1000 - self._step}.pt": weights, "last.pt": weights}
        for name, data in self._files.items():
            (folder / "partial").write_bytes(data)
            (folder / "partial").replace(folder / name)

    def problems(self):
        if read_files(self._work / self._name) != self._files:
            yield "the neighbour's files have changed"
        if any(MARK in data for data in self.without(read_files(self._work)).values()):
            yield "a copy of the neighbour's files is left"

    def without(self, files):
        return {path: data for path, data in files.items() if not path.startswith(self._name)}

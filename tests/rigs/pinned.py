"""Compare the released interface with the files in tests/golden/interface, which hold one fact to a
line.
"""

from pathlib import Path

FOLDER = Path(__file__).parents[1] / "golden" / "interface"


class Pinned:
    """With `adds` (pytest --pin), new facts are added to the files."""

    def __init__(self, adds):
        self._adds = adds

    def read(self, name):
        path = FOLDER / f"{name}.txt"
        return set(path.read_text().splitlines()) if path.exists() else set()

    def check(self, name, facts, prefix=""):
        """Fail unless `facts` include all pinned ones that start with `prefix`.

        New facts break no program, and so pass.
        """
        facts = {prefix + fact for fact in facts}
        if self._adds:
            (FOLDER / f"{name}.txt").write_text(
                "".join(f"{fact}\n" for fact in sorted(facts | self.read(name)))
            )
        pinned = {fact for fact in self.read(name) if fact.startswith(prefix)}
        assert pinned, f"{name}.txt has nothing for {prefix!r}: run this test with --pin"
        assert not pinned - facts, "\n".join(
            ["released, and now missing or changed:", *sorted(pinned - facts)]
        )

    def check_order(self, name, words, prefix):
        """Fail unless `words` are in the pinned order.

        Words that the file does not know are new, and so are left out.
        """
        known = {word for fact in self.read(name) for word in fact.partition(": ")[2].split()}
        is_new = not any(fact.startswith(prefix) for fact in self.read(name))
        self.check(name, [" ".join(word for word in words if is_new or word in known)], prefix)


def key_paths(value, path=""):
    """Yield the path of each key in a JSON document, such as `checkpoints[].step`."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from key_paths(inner, f"{path}.{key}" if path else key)
    if isinstance(value, list):
        for inner in value:
            yield from key_paths(inner, f"{path}[]")
    if path and not path.endswith("[]"):
        yield path

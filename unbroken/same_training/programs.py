"""Tell the programs of a shell script or a driver apart, before they have run.

`describe` turns `SEED=1 python train.py --lr 0.1` into *words* such as `--lr 0.1` and `SEED=1`.
`numbering.py` compares their digests with those that each run folder has stored.
"""

from __future__ import annotations

import itertools
import re
import sys
from collections.abc import Collection, Mapping, Sequence
from datetime import date, timedelta
from typing import NamedTuple

from msgspec import Struct

from unbroken.worker.record.command import without_addresses, without_launch
from unbroken.worker.record.credentials import has_credentials
from unbroken.worker.record.launch_record import short_digest

_OF_THE_HOST = re.compile(
    r"_$|SHLVL|OLDPWD|(?:UNBROKEN|TORCH\w*|SLURM|CONDA)_|(?:\w+_)?(?:PORT|ADDR|DEVICES|\w*PATH)$"
)
"""Variables that say where a program runs. Stored words depend on this very list."""

_SIZE_FLAG = re.compile(
    r"--(?:nproc[-_]per[-_]node|nnodes|num[-_](?:processes|machines|gpus|nodes))[ =]\S+"
)
_LENGTH_FLAG = re.compile(r"(?:^|[-_.])(?:epochs?|steps|iters?|iterations)[ =]\S+$", re.IGNORECASE)
_DATE = re.compile(r"(?<!\d)(20\d\d)[-_./]?(0[1-9]|1[0-2])[-_./]?(0[1-9]|[12]\d|3[01])(?!\d)")
_NUMBER = re.compile(r"[-+]?[\d.]+(?:e[-+]?\d+)?", re.IGNORECASE)


class Words(Struct, frozen=True, kw_only=True):
    """A program's arguments and the variables that the script has set, as short digests.

    Attributes:
        variables: The words that are variables, by name.
        undated: For each word with a date, the digest that it has without the date.
    """

    all: frozenset[str] = frozenset()
    variables: Mapping[str, str] = {}
    undated: Mapping[str, str] = {}

    def not_in(self, other: Words, read: Collection[str] | None) -> frozenset[str]:
        """Return the words that `other` lacks. A variable counts only if its name is in `read`.

        If `read` is None, all variables count.
        """
        names = () if read is None else self.variables.keys() - read
        return self.all - other.all - {self.variables[name] for name in names}


class Description(NamedTuple):
    """What a launcher knows of a program that is about to run.

    Attributes:
        key: A digest of its arguments alone.
        texts: The text of each word, by its digest. It is never stored, because it may be a secret.
    """

    script: str = ""
    key: str = ""
    words: Words = Words()
    texts: Mapping[str, str] = {}

    def values(self, words: Collection[str]) -> list[str]:
        """Return what follows the flag or the name in each of these words."""
        return [re.split("[ =]", self.texts[word])[-1] for word in words]

    def only_sets_length(self, words: Collection[str]) -> bool:
        """Return True if all these words set the training's length, as `--epochs 5` does.

        This is a guess, which `rule.py` checks: a finished run refuses other hyperparameters.
        """
        return bool(words) and all(_LENGTH_FLAG.search(self.texts[word]) for word in words)

    def only_sets_size(self, words: Collection[str]) -> bool:
        """Return True if all these words give a launcher the number of ranks or nodes."""
        return all(_SIZE_FLAG.fullmatch(self.texts[word]) for word in words)

    def is_chosen(self, words: Collection[str], script: str) -> bool:
        """Return True if a sweep may have chosen one of these: a number, or a word of its script.

        A date, a temporary folder or a new id only belongs to one start.
        """
        values = [value for value in self.values(words) if not _DATE.search(value)]
        return any(_NUMBER.fullmatch(value) or value in script for value in values)

    def has_only_dates_since(self, words: Collection[str], day: date) -> bool:
        """Return True if no word has a date more than a day before `day`.

        An older date selects data, and was not read from the clock.
        """
        oldest = tuple((day - timedelta(days=1)).isoformat().split("-"))
        return all(found >= oldest for word in words for found in _DATE.findall(self.texts[word]))


def describe(
    argv: Sequence[str],
    variables: Mapping[str, str],
    inherited: Mapping[str, str],
    stored: Collection[str],
) -> Description:
    """Describe a program by what tells it from the command's others, at any launch.

    The path of the Python environment is removed from each word, unless a run has `stored` the word
    with it, as versions up to 0.5.0 did. Variables that equal the `inherited` ones are left out.
    """
    installed = re.compile(re.escape(sys.prefix) + "/(?=bin/|lib/)")

    def whole_digest(text: str) -> str:
        return short_digest(without_launch(text, inherited))

    def digest(text: str) -> str:
        whole = whole_digest(text)
        return whole if whole in stored else whole_digest(installed.sub("", text))

    # Each argument but a flag is joined to the one before it, so that a value keeps its flag.
    pairs = itertools.pairwise(["", *without_addresses(argv)])
    arguments = [word if word.startswith("--") else f"{before} {word}" for before, word in pairs]
    assignments = {
        name: f"{name}={value}"
        for name, value in variables.items()
        if inherited.get(name) != value and not _OF_THE_HOST.match(name)
        if not has_credentials(f"{name}={value}".encode(errors="replace"))
    }

    def without_size(before: str, text: str) -> str:
        """Remove the 8 from the word after `--nnodes 8`, unless a run has stored it so."""
        if not _SIZE_FLAG.fullmatch(before) or digest(text) in stored:
            return text
        return text.removeprefix(f"{before.rpartition(' ')[2]} ")

    own = itertools.starmap(without_size, itertools.pairwise(["", *arguments]))
    texts = {digest(text): text for text in (*own, *assignments.values())}
    words = Words(
        all=frozenset(texts),
        variables={name: digest(text) for name, text in assignments.items()},
        undated={
            word: digest(_DATE.sub("", text)) for word, text in texts.items() if _DATE.search(text)
        },
    )
    return Description(argv[0], whole_digest("\0".join(arguments)), words, texts)

"""What a program has read, in a form that it can pass to a child process.

`same_training` compares these between launches. A parent sends its own to each rank that it starts
with `torch.multiprocessing.spawn`.
"""

from __future__ import annotations

import json
import zlib

import msgspec

from unbroken.worker.record.entries import Input


class Reads(msgspec.Struct, frozen=True):
    """The files and variables that a program has read so far.

    Attributes:
        held: The code and settings files, whose content is recorded.
        data: The other files, which are only compared.
        readers: For each variable, the files of the code that has looked it up.
        assigned: The variables that the program has changed itself.
        new_files, streams: What its shell has written for it. See `ShellSettings`.
    """

    held: list[Input] = []
    data: list[Input] = []
    readers: dict[str, set[str]] = {}
    assigned: set[str] = set()
    new_files: list[Input] = []
    streams: dict[str, str] = {}

    def __or__(self, other: Reads) -> Reads:
        readers = {
            name: self.readers.get(name, set()) | other.readers.get(name, set())
            for name in self.readers | other.readers
        }
        return Reads(
            held=self.held + other.held,
            data=self.data + other.data,
            readers=readers,
            assigned=self.assigned | other.assigned,
            new_files=self.new_files + other.new_files,
            streams=self.streams | other.streams,
        )

    def packed(self) -> bytes:
        """Compress it for the pipe to a new interpreter.

        A full pipe would block the parent until that child has imported the script, so the ranks
        would start one after another. Unlike msgspec, `json` takes a path in any encoding.
        """
        return zlib.compress(json.dumps(msgspec.to_builtins(self)).encode())

    @classmethod
    def unpacked(cls, data: bytes) -> Reads:
        return msgspec.convert(json.loads(zlib.decompress(data)), cls)

"""Sign what launchers write to the leader's store, which anyone on the job's network can reach.

A stranger who writes "the job has ended" there lacks the launchers' secret, so the value is
ignored. The first leader puts that secret in the run folder, where only the job's user can read it.
Each value names its secret's file, so a newcomer knows which one to read.
"""

from __future__ import annotations

import contextlib
import hmac
import itertools
import os
import re
import secrets

from unbroken.agent.secret import SECRET_BYTES, read_secret, remove_secret, write_secret
from unbroken.core.errors import UnbrokenError
from unbroken.core.ports import Clock
from unbroken.store.tiers.choose import is_object

_SECRET_NAME = re.compile(r"\.secret-launchers-[0-9a-f]+[@/][0-9a-f]+")
_VALUE = re.compile(rb"(\S*) (\w+) (\d{1,18}) (\w*) (.*)", re.DOTALL)
"""The secret's name, the sender, the sender's count of values, the signature and the payload."""


def sender_of(value: bytes) -> str:
    """Return the launcher that a value claims to be from, or ""."""
    return parts[2].decode() if (parts := _VALUE.fullmatch(value)) else ""


class Signer:
    """Signs the values that one launcher writes to the leader's store, and verifies those it reads.

    Without `--attach`, the run folder is unknown until a worker opens it. Until then nothing can
    be signed. A key that was read in that time may stay unsigned until its first signed value.

    Args:
        is_required: Accept no unsigned value, even before a secret is known.

    Attributes:
        launcher: This launcher's id, which no earlier launch has had.
        name: The file of the secret with which this launcher signs, or "".
        wanted: The file of a secret that another launcher has used, until `fetch` reads it.
    """

    def __init__(self, launcher: str, *, is_required: bool = False) -> None:
        self.name = self.wanted = ""
        self.launcher = launcher
        self._is_required = is_required
        self._count = itertools.count(1)
        self._secrets: dict[str, bytes] = {}
        self._newest: dict[tuple[str, str], int] = {}  # by sender and address
        self._unsigned: set[str] = set()
        self._created = self._folder = ""

    def create(self, folder: str) -> None:
        """Put a new secret in the run folder, and sign with it. Raises as a tier does."""
        if not is_object(folder):
            os.makedirs(folder, exist_ok=True)
        secret = secrets.token_bytes(SECRET_BYTES)
        name = write_secret(folder, f"launchers-{secrets.token_hex(4)}", secret).name
        self._secrets[name] = secret
        self._folder = folder
        self.name = self._created = name

    def fetch(self, folder: str, clock: Clock) -> None:
        """Read the `wanted` secret. Raises Refused if the run folder does not have it."""
        name = self.wanted
        try:
            self._secrets[name] = read_secret(folder, name, clock)
            self._folder = folder
        finally:
            self.wanted = "" if self.wanted == name else self.wanted

    def remove_files(self, *, is_job_over: bool) -> None:
        """Delete the secrets that no launcher needs, so that no later job accepts their values."""
        unused = {self._created, self.name} if is_job_over else {self._created} - {self.name}
        for name in filter(None, unused):
            with contextlib.suppress(UnbrokenError, OSError):
                remove_secret(self._folder, name)

    def sign(self, address: str, payload: bytes) -> bytes:
        """Return the value to write at `address`, which names a store and a key."""
        name = self.name
        header = f"{name} {self.launcher} {next(self._count)}".encode()
        return b" ".join((header, self._signature(name, address, header, payload), payload))

    def verify(self, address: str, value: bytes, *, adopt: bool = False) -> bytes | None:
        """Return the payload of a value, or None if it is forged, or an old one written again.

        With `adopt`, this launcher signs with the value's secret from now on.
        """
        if (parts := _VALUE.fullmatch(value)) is None:
            return None
        name, sender = parts[1].decode(errors="replace"), parts[2].decode()
        number, payload = int(parts[3]), parts[5]
        expected = self._signature(name, address, value[: parts.end(3)], payload)
        if expected and hmac.compare_digest(expected, parts[4]):
            if number < self._newest.get((sender, address), 0):
                return None
            self._newest[sender, address] = number
            self._unsigned.discard(address)
            if adopt:
                self.name = name
            return payload
        if name not in self._secrets and _SECRET_NAME.fullmatch(name):
            self.wanted = name
        # Accept an unsigned value only at an address that was read before signing began, and that
        # has had no signed value since.
        if not (self._is_required or self.name):
            self._unsigned.add(address)
        return payload if address in self._unsigned else None

    def _signature(self, name: str, address: str, header: bytes, payload: bytes) -> bytes:
        if (secret := self._secrets.get(name)) is None:
            return b""
        message = b"\0".join((address.encode(), header, payload))
        return hmac.digest(secret, message, "sha256")[:16].hex().encode()

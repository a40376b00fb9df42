"""The job's secret, which authenticates agents and workers to each other.

The coordinator keeps it in the run folder.

Only its user can read the file, and reading it proves that a node sees the same folder. In a
bucket, the access policy protects it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path

from unbroken.core.errors import Permanent, Refused, describe
from unbroken.core.ports import Clock
from unbroken.store.tiers.choose import is_object, tier_at

SECRET_BYTES = 32

SECRET_WAIT_S = 10.0
"""How long a network file system may take to show a new file on another host."""


def write_secret(directory: str, lineage: str, secret: bytes) -> Path | _SecretObject:
    """Replace the lineage's secret, and return where it is."""
    return (
        _SecretObject(directory, lineage, secret)
        if is_object(directory)
        else _write_file(directory, lineage, secret)
    )


def read_secret(directory: str, name: str, clock: Clock) -> bytes:
    """Read the coordinator's secret from the run folder. Raises Refused if it does not appear."""
    if is_object(directory):
        try:
            return tier_at(directory).read(name, 0, SECRET_BYTES)
        except (FileNotFoundError, Permanent) as error:
            raise Refused(
                f"cannot read {directory}/{name}, which node 0 has written ({describe(error)}). "
                "Give all nodes the same endpoint, and credentials for this bucket"
            ) from error
    path = Path(directory, os.path.basename(name))
    deadline_s, cause = clock.monotonic() + SECRET_WAIT_S, "it is incomplete"
    while clock.monotonic() < deadline_s:
        try:
            if len(secret := path.read_bytes()) == SECRET_BYTES:
                return secret
        except OSError as error:
            cause = error.strerror or str(error)
        # Opening a directory makes NFS forget the names that it found missing there.
        for folder in reversed(path.parents):
            with contextlib.suppress(OSError):
                os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
        clock.sleep(0.2)
    raise Refused(
        f"cannot read {path}, which node 0 has written ({cause}). Put the run folder on a file "
        "system that all nodes share, and run as the same user on each. Without a shared file "
        "system, use a bucket, such as s3://bucket/run"
    )


def remove_secret(directory: str, name: str) -> None:
    """Delete a secret from the run folder. Raises as a tier does."""
    tier_at(directory, retry_s=0).delete(name)


def _write_file(directory: str, lineage: str, secret: bytes) -> Path:
    for stale in Path(directory).glob(f".secret-{lineage}@*"):
        stale.unlink(missing_ok=True)
    # A new name is in no host's cache.
    path = Path(directory, f".secret-{lineage}@{secrets.token_hex(8)}")
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(secret)
    return path


class _SecretObject:
    """Replaces the lineage's secret in a bucket, and stands in for its `Path`."""

    def __init__(self, url: str, lineage: str, secret: bytes) -> None:
        self._tier = tier_at(url)
        self._prefix = f".secret-{lineage}"
        for stale in self._tier.list(self._prefix):
            self._tier.delete(stale)
        self.name = f"{self._prefix}/{secrets.token_hex(8)}"
        self._tier.create(self.name, [secret])

    def exists(self) -> bool:
        return self.name in self._tier.list(self._prefix)

    def unlink(self) -> None:
        self._tier.delete(self.name)

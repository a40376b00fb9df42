"""A self-signed certificate for transfers between nodes, made as the manual shows."""

import subprocess
from pathlib import Path

COMMAND = (
    "openssl req -x509 -newkey ed25519 -nodes -subj /CN=job -days 365 -keyout tls.key -out "
    "tls.crt && cp tls.crt ca.crt"
)


def tls_folder(folder: Path) -> str:
    """Create the folder, and return the value for UNBROKEN_PEER_TLS."""
    folder.mkdir()
    subprocess.run(COMMAND, shell=True, cwd=folder, check=True, capture_output=True)
    return str(folder)

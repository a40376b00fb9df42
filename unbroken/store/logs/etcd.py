"""A compare-and-swap `Register` in etcd, through its v3 HTTP gateway.

The launchers use it to elect their leader if they are given an `etcd://` location
(`cluster/leader/endpoint.py`).
"""

from __future__ import annotations

import base64
import copy
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

from unbroken.core.errors import MissingExtra, Transient
from unbroken.core.ports import environment
from unbroken.store.logs.register import Versioned

SCHEMES = {"etcd": "http", "etcds": "https"}
DEFAULT_PORT = 2379


class EtcdRegister:
    """One key below the path of `etcd://host:port[+host:port...]/path`.

    `etcds://` uses TLS, with the files that ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY name.

    Raises:
        ValueError: The URL is invalid.
        MissingExtra: The client library is not installed.
    """

    def __init__(self, url: str, key: str, timeout_s: float) -> None:
        try:
            from etcd3gw.client import Etcd3Client
        except ImportError:
            raise MissingExtra("etcd3gw", "etcd") from None
        parts = urlsplit(url)
        members = [urlsplit(f"//{member}") for member in parts.netloc.split("+")]
        if "@" in parts.netloc or not all(member.hostname for member in members):
            raise ValueError(
                "write etcd://HOST:PORT/PATH, with + between several members and without a user "
                "or password"
            )
        files = {"ca_cert": "CACERT", "cert_cert": "CERT", "cert_key": "KEY"}
        options: dict[str, Any] = {
            name: environment(f"ETCDCTL_{variable}") or None for name, variable in files.items()
        }
        options |= {"protocol": SCHEMES[parts.scheme], "timeout": timeout_s, "api_path": "/v3/"}
        self._clients = [
            Etcd3Client(str(member.hostname), member.port or DEFAULT_PORT, **options)
            for member in members
        ]
        self._key = f"{parts.path.rstrip('/')}/{key}"

    def read(self) -> Versioned:
        found = self._call(lambda client: client.get(self._key, metadata=True))
        return Versioned(int(found[0][1]["mod_revision"]), found[0][0]) if found else Versioned()

    def swap(self, version: int, value: bytes) -> bool:
        key, text = (base64.b64encode(raw).decode() for raw in (self._key.encode(), value))
        request = {
            "compare": [{"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": version}],
            "success": [{"request_put": {"key": key, "value": text}}],
        }
        return bool(self._call(lambda client: client.transaction(request)).get("succeeded"))

    def clear(self) -> None:
        self._call(lambda client: client.delete(self._key))

    def beside(self, name: str) -> EtcdRegister:
        other = copy.copy(self)
        other._key = f"{self._key}-{name}"
        return other

    def _call(self, request: Callable[[Any], Any]) -> Any:
        """Send one request. After an error, the next goes to another member."""
        from etcd3gw.exceptions import Etcd3Exception

        try:
            return request(self._clients[0])
        except (Etcd3Exception, OSError) as error:
            self._clients.append(failed := self._clients.pop(0))
            raise Transient(f"etcd at {failed.host}:{failed.port}: {error!r}") from error

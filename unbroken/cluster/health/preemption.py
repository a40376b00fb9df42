"""Read a cloud's preemption notice from `health_preemption_url`, which the `Drainer` polls.

Only the address that the user gives is contacted: no default, no proxy and no redirect.
"""

from __future__ import annotations

import contextlib
import glob
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from unbroken.core.host.http import request
from unbroken.core.log import logger
from unbroken.core.restarts.devices import NVIDIA_FILES

TIMEOUT_S = 2.0
MAX_BYTES = 1 << 16
ABSENT_UNTIL_NOTICE = ("/spot/instance-action", "/events/recommendations/rebalance")
"""AWS answers these paths with 404 while there is no notice.

Elsewhere, 404 suggests a wrong path.
"""

AZURE_EVENTS = ("Preempt", "Terminate", "Reboot", "Redeploy")
GOOGLE_MAINTENANCE = b"TERMINATE_ON_HOST_MAINTENANCE"
GOOGLE_LEADS_S = {
    b"TRUE": 30,
    GOOGLE_MAINTENANCE: 60,
    b"FALSE": None,
    b"NONE": None,
    b"MIGRATE_ON_HOST_MAINTENANCE": None,
}
"""Google's notices name no time. These are the shortest warnings that it gives."""

GOOGLE_GPU_LEAD_S = 3600
"""How long in advance Google warns of maintenance on a machine with GPUs."""

REBALANCE_LEAD_S = 120
"""AWS may send its rebalance recommendation as late as the two-minute notice itself."""


class Notice(NamedTuple):
    """The node is taken away `lead_s` after the Unix time `at_s`, or else after the notice
    has appeared.
    """

    text: str
    at_s: float | None = None
    lead_s: float = 0


class _AzureEvent(msgspec.Struct, rename="pascal"):
    event_type: str
    resources: list[str] = []
    not_before: str = ""


class _Answer(msgspec.Struct):
    """The fields that matter in a JSON answer of a metadata service. Each cloud fills its own."""

    action: str = ""
    time: str = ""
    rebalance_time: str = msgspec.field(default="", name="noticeTime")
    events: list[_AzureEvent] | None = msgspec.field(default=None, name="Events")


class NoticeReader:
    """Understands the metadata services of AWS, Google Cloud and Azure, and tells them apart by
    their answers.
    """

    def __init__(self, url: str) -> None:
        self._url = urlsplit(url)
        self._headers = {"Metadata-Flavor": "Google", "Metadata": "true"}
        self._expects_404 = self._url.path.endswith(ABSENT_UNTIL_NOTICE)
        self._was_clear = False

    def read(self) -> Notice | None:
        """Return the notice, if there is one.

        Raises OSError if the service gives no valid answer.
        """
        path = self._url.path + (f"?{self._url.query}" if self._url.query else "")
        status, body = self._request("GET", path)
        if status == 401:  # AWS requires a session token, and it has expired
            self._headers["X-aws-ec2-metadata-token"] = self._new_token()
            status, body = self._request("GET", path)
        if status == 404:
            if not self._expects_404:
                self._expects_404 = True
                logger.warning(
                    "health_preemption_url gives HTTP status 404, which counts as no notice. "
                    "Check its path, %s",
                    self._url.path,
                )
            return None
        if status == 200 and body in GOOGLE_LEADS_S:
            lead_s = GOOGLE_LEADS_S[body]
            self._was_clear |= lead_s is None
            # A notice that was there at the launch may be almost an hour old.
            if body == GOOGLE_MAINTENANCE and self._was_clear and glob.glob(NVIDIA_FILES):
                lead_s = GOOGLE_GPU_LEAD_S
            return Notice("the instance is about to be stopped", None, lead_s) if lead_s else None
        with contextlib.suppress(msgspec.MsgspecError, UnicodeError):
            if status == 200 and (answer := msgspec.json.decode(body, type=_Answer)) != _Answer():
                return self._describe(answer)
        raise OSError(f"the answer, with HTTP status {status}, is in no known format")

    def _new_token(self) -> str:
        try:
            return self._request(
                "PUT", "/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "21600"}
            )[1].decode("latin-1")
        except TimeoutError:
            raise OSError(
                "no session token arrived. In a container on EC2, set the instance's "
                "HttpPutResponseHopLimit to 2"
            ) from None

    def _describe(self, answer: _Answer) -> Notice | None:
        if answer.events is None and answer.action:
            return Notice(f"{answer.action} at {answer.time}", _unix_time(answer.time))
        if answer.events is None:
            when = answer.rebalance_time
            return Notice(f"rebalance recommended at {when}", _unix_time(when), REBALANCE_LEAD_S)
        # Azure's events may concern other machines of the scale set.
        if events := [event for event in answer.events if event.event_type in AZURE_EVENTS]:
            name = self._request(
                "GET", "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
            )[1].decode()
            events = [event for event in events if name in event.resources]
        if not events:
            return None
        first = min(events, key=lambda event: _unix_time(event.not_before) or 0)
        text = f"{first.event_type.lower()} at {first.not_before or 'any moment'}"
        return Notice(text, _unix_time(first.not_before))

    def _request(
        self, method: str, path: str, headers: dict[str, str] | None = None
    ) -> tuple[int, bytes]:
        url = urlsplit(f"{self._url.scheme}://{self._url.netloc}{path}")
        try:
            status, body, _ = request(
                method,
                url,
                timeout_s=TIMEOUT_S,
                max_bytes=MAX_BYTES,
                headers=headers or self._headers,
            )
        except OSError:  # the token may be no valid header
            self._headers.pop("X-aws-ec2-metadata-token", None)
            raise
        return status, body.strip()


def _unix_time(text: str) -> float | None:
    """Parse a time of AWS (ISO 8601) or of Azure (RFC 1123)."""
    with contextlib.suppress(ValueError, OverflowError):
        return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()
    with contextlib.suppress(ValueError, OverflowError):
        return parsedate_to_datetime(text).timestamp()
    return None

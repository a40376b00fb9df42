"""Read a cloud's preemption notice.

Only the address that the user gives is contacted: no default, no proxy and no redirect.
"""

from __future__ import annotations

import contextlib
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlsplit

import msgspec

from unbroken.core.log import logger

TIMEOUT_S = 2.0
MAX_BYTES = 1 << 16
ABSENT_UNTIL_NOTICE = ("/spot/instance-action", "/events/recommendations/rebalance")
"""AWS answers these paths with 404 while there is no notice.

Elsewhere, 404 suggests a wrong path.
"""

AZURE_EVENTS = ("Preempt", "Terminate", "Reboot", "Redeploy")
GOOGLE_NOTICES = {
    b"TRUE": True,
    b"TERMINATE_ON_HOST_MAINTENANCE": True,
    b"FALSE": False,
    b"NONE": False,
    b"MIGRATE_ON_HOST_MAINTENANCE": False,
}


class _AzureEvent(msgspec.Struct, rename="pascal"):
    event_type: str
    resources: list[str] = []
    not_before: str = ""


class _Answer(msgspec.Struct):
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

    def read(self) -> str:
        """Return the notice, or "" if there is none.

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
            return ""
        if status == 200 and body in GOOGLE_NOTICES:
            return "the instance is about to be stopped" if GOOGLE_NOTICES[body] else ""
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

    def _describe(self, answer: _Answer) -> str:
        if answer.events is None:
            return (
                f"{answer.action} at {answer.time}"
                if answer.action
                else f"rebalance recommended at {answer.rebalance_time}"
            )
        # They may concern other machines of the set.
        if events := [event for event in answer.events if event.event_type in AZURE_EVENTS]:
            name = self._request(
                "GET", "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
            )[1].decode()
            events = [event for event in events if name in event.resources]
        return (
            f"{events[0].event_type.lower()} at {events[0].not_before or 'any moment'}"
            if events
            else ""
        )

    def _request(
        self, method: str, path: str, headers: dict[str, str] | None = None
    ) -> tuple[int, bytes]:
        connect = HTTPSConnection if self._url.scheme == "https" else HTTPConnection
        try:
            with contextlib.closing(connect(self._url.netloc, timeout=TIMEOUT_S)) as connection:
                connection.request(method, path, headers=headers or self._headers)
                response = connection.getresponse()
                return response.status, response.read(MAX_BYTES).strip()
        except (HTTPException, ValueError) as error:
            self._headers.pop("X-aws-ec2-metadata-token", None)
            raise OSError(f"no valid HTTP answer ({type(error).__name__})") from None

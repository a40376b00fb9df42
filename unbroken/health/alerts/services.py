"""The chat services: how to recognise each, write a message for it and read its answer.

`delivery.py` calls `resolve` with the URL in `health_notify`, and posts what the `Service` builds.
"""

from __future__ import annotations

import base64
import hmac
import re
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

from unbroken.core.log import terminal_safe

MAX_TEXT_BYTES = 1900
"""One limit for all services. Discord allows 2,000 characters, and WeCom 2,048 bytes."""

KEYWORD = "unbroken"
"""Begins each message, for the bots that accept only messages with a keyword."""

_CUT = " [...] "
_MENTION = re.compile(r"<(?=\s*(?:at\b|[@!]))|@(?=all|everyone|here|channel|所有人)", re.IGNORECASE)
_LOOKALIKES = {"<": "\N{FULLWIDTH LESS-THAN SIGN}", "@": "\N{FULLWIDTH COMMERCIAL AT}"}

_CHECK_SECURITY = (
    "Check the URL and the bot's security settings. Its signing secret belongs in "
    f"UNBROKEN_HEALTH_NOTIFY_SECRET, its keyword must be `{KEYWORD}`, and this host's clock must "
    "be right to within an hour."
)


class Post(NamedTuple):
    """The address and the JSON body of one request."""

    url: str
    body: dict[str, Any]


class Service:
    """One chat service's incoming webhook.

    Attributes:
        address: Matches the host and path of its webhooks.
        busy_codes: The error codes with which it asks for a later try.
        remedy: What to check after a refusal.
    """

    name: str
    address: str
    busy_codes: tuple[int, ...] = ()
    remedy = "Check that the URL is complete, and that the webhook still exists."

    def post(self, url: str, text: str, secret: str | None, now_s: float) -> Post:
        """Return the request that shows `text`, which `message_text` has made."""
        return Post(url, {"msgtype": "text", "text": {"content": text}})

    def is_accepted(self, answer: Any) -> bool:
        """Return True if the body of an answer with HTTP status 200 confirms the message."""
        return bool(self.code_of(answer) == 0)

    def is_busy(self, answer: Any) -> bool:
        """Return True if the body of a refusal asks for a later try."""
        return self.code_of(answer) in self.busy_codes

    def retry_after_s(self, answer: Any, header_s: float) -> float:
        """Return the wait that a refusal asks for, given its body and its `Retry-After`."""
        return header_s

    def code_of(self, answer: Any) -> Any:
        """Return the service's own code in the body of an answer, or None."""
        return answer.get("errcode", answer.get("code")) if isinstance(answer, dict) else None


class Slack(Service):
    """An incoming webhook. Workflows have other paths, and read the fields of the plain JSON."""

    name = "Slack"
    address = r"hooks\.slack(-gov)?\.com/services/"

    def post(self, url: str, text: str, secret: str | None, now_s: float) -> Post:
        """Escape Slack's three control characters, and turn its markup off."""
        escaped = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
        return Post(url, {"text": escaped, "mrkdwn": False, "unfurl_links": False})

    def is_accepted(self, answer: Any) -> bool:
        """Slack answers with a word instead of JSON."""
        return bool(answer == "ok")


class Discord(Service):
    """The webhook of a Discord channel."""

    name = "Discord"
    address = r"(\w+\.)?discord(app)?\.com/api/(v\d+/)?webhooks/"

    def post(self, url: str, text: str, secret: str | None, now_s: float) -> Post:
        """Use a code block, since Discord would read `__init__.py` as Markdown."""
        parts = urlsplit(url)
        path = parts.path.removesuffix("/slack")
        # A copied URL names no version, and those before 8 count a wait in milliseconds. A relay
        # may serve only the path that it has given out.
        if re.match(self.address, f"{parts.hostname}{path}"):
            path = re.sub(r"^/api/(v\d+/)?", "/api/v10/", path)
        native = parts._replace(path=path).geturl()
        content = "```\n" + text.replace("`", "'") + "\n```"
        # Without `wait`, Discord does not report a message that it has failed to save.
        return Post(
            _with_query(native, wait="true"),
            {"content": content, "allowed_mentions": {"parse": []}},
        )

    def is_accepted(self, answer: Any) -> bool:
        """Discord returns the message that it has saved."""
        return isinstance(answer, dict) and "id" in answer

    def retry_after_s(self, answer: Any, header_s: float) -> float:
        """Through a relay, the header may be in milliseconds while the body is in seconds."""
        body_s = answer.get("retry_after") if isinstance(answer, dict) else None
        return min(header_s, body_s) if isinstance(body_s, int | float) else header_s


class Feishu(Service):
    """A custom bot of Feishu or Lark."""

    name = "Feishu"
    address = r"open\.(feishu\.cn|larksuite\.com|larkoffice\.com)/open-apis/bot/v2/hook/"
    busy_codes = (11232, 99991400)
    remedy = _CHECK_SECURITY

    def post(self, url: str, text: str, secret: str | None, now_s: float) -> Post:
        """The time in seconds and the secret form the key, which signs an empty message."""
        body: dict[str, Any] = {"msg_type": "text", "content": {"text": text}}
        if secret:
            timestamp = str(int(now_s))
            body |= {"timestamp": timestamp, "sign": _sign(f"{timestamp}\n{secret}", "")}
        return Post(url, body)

    def is_busy(self, answer: Any) -> bool:
        """Code 9499 stands for a bad request too, so only its text shows throttling."""
        return super().is_busy(answer) or "too many request" in str(answer).lower()


class DingTalk(Service):
    """A group's custom robot."""

    name = "DingTalk"
    address = r"oapi\.dingtalk\.(com|io)/robot/send$"
    busy_codes = (-1, 130101, 410100, 660026)
    remedy = _CHECK_SECURITY

    def post(self, url: str, text: str, secret: str | None, now_s: float) -> Post:
        """The secret is the key, and signs the time in milliseconds and itself."""
        if secret:
            timestamp = str(int(now_s * 1000))
            url = _with_query(
                url, timestamp=timestamp, sign=_sign(secret, f"{timestamp}\n{secret}")
            )
        return super().post(url, text, secret, now_s)


class WeCom(Service):
    """WeCom has no signature."""

    """A group's robot."""

    name = "WeCom"
    address = r"qyapi\.weixin\.qq\.com/cgi-bin/webhook/send$"
    busy_codes = (-1, 45009)


SERVICES = {
    service.name.lower(): service for service in (Slack(), Discord(), Feishu(), DingTalk(), WeCom())
}


def resolve(target: str) -> tuple[Service | None, str]:
    """Return a target's chat service, if any, and the target without a prefix such as `feishu+`.

    The prefix is for a relay or a private deployment, whose host does not name the service.
    """
    prefix, _, rest = target.partition("+")
    if prefix.lower() in SERVICES and is_url(rest):
        return SERVICES[prefix.lower()], rest
    if is_url(target):
        url = urlsplit(target)
        for service in SERVICES.values():
            if re.match(service.address, f"{url.hostname}{url.path}"):
                return service, target
    return None, target


def is_url(target: str) -> bool:
    """Return True for an http or https URL."""
    return target.lower().startswith(("http://", "https://"))


def message_text(alert: dict[str, Any]) -> str:
    """Return an alert as a chat shows it: within the size limit, and mentioning nobody.

    An error or a folder's name is the user's text, and may look like a mention. A long text loses
    its middle, because it begins with the run and ends with the remedy.
    """
    heading = f"[{KEYWORD}] {alert.get('run') or ''}".rstrip()
    text = terminal_safe(f"{heading}\n{alert['text']}")
    raw = _MENTION.sub(lambda match: _LOOKALIKES[match[0]], text).encode()
    if len(raw) <= MAX_TEXT_BYTES:
        return raw.decode()
    half = (MAX_TEXT_BYTES - len(_CUT)) // 2
    return raw[:half].decode(errors="ignore") + _CUT + raw[-half:].decode(errors="ignore")


def _sign(key: str, message: str) -> str:
    return base64.b64encode(hmac.digest(key.encode(), message.encode(), "sha256")).decode()


def _with_query(url: str, **values: str) -> str:
    parts = urlsplit(url)
    return parts._replace(query=urlencode(dict(parse_qsl(parts.query)) | values)).geturl()

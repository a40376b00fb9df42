"""Translate object store errors into FileNotFoundError, Permanent or Transient, without secrets."""

from __future__ import annotations

import errno
import re
from collections.abc import Iterable

from obstore.exceptions import (
    AlreadyExistsError,
    BaseError,
    InvalidPathError,
    NotSupportedError,
    PermissionDeniedError,
    PreconditionError,
    UnauthenticatedError,
    UnknownConfigurationKeyError,
)

from unbroken.core.errors import Permanent, Transient

ANSWERS = (BaseError, OSError, NotImplementedError, ValueError, RuntimeError)
"""Everything that a call of obstore raises."""

_MAX_CHARS = 600
_MIN_SECRET_CHARS = 4
_PASSING = frozenset(
    {
        "408",
        "429",
        "500",
        "502",
        "503",
        "504",
        "RequestTimeout",
        "SlowDown",
        "InternalError",
        "IncompleteBody",
    }
)
"""The statuses and codes of failures that may pass by themselves."""
_METADATA_HOST = "169.254.169.254"
"""Where the client asks for the role of an instance when it has no keys."""

_WRONG_REGION = frozenset(
    {
        "301",
        "307",
        "PermanentRedirect",
        "AuthorizationHeaderMalformed",
        "IllegalLocationConstraintException",
    }
)
ARCHIVED = frozenset({"InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"})
"""The codes of S3 and Azure for an object that must be restored before it can be read."""

_NO_BUCKET = frozenset({"NoSuchBucket", "ContainerNotFound", "ContainerBeingDeleted"})
_KEY_VARIABLES = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}

_STATUS = re.compile(r"status code: (\d{3})")
_CODE = re.compile(r"\(code: (\w+)\)|<Code>(\w+)</Code>")
_SIGNED = re.compile(
    r"(?i)((?:signature|sig|x-amz-security-token|x-amz-credential|"
    r"authorization)[=:]\s?)[^&\s<>\"']+"
)
_TAGGED = re.compile(
    r"(?s)<(AWSAccessKeyId|StringToSign\w*|SignatureProvided|CanonicalRequest\w*)>.*?(</\1>|$)"
)

_REMEDIES: tuple[tuple[frozenset[str], str], ...] = (
    (
        ARCHIVED,
        "its storage class, such as Glacier, must be restored before it can be read: restore it, "
        "and let the bucket's lifecycle rules use only classes with instant access",
    ),
    (
        frozenset(
            {
                "BlobImmutableDueToPolicy",
                "BlobImmutableDueToLegalHold",
                "RetentionPolicyNotMet",
                "ObjectUnderActiveHold",
            }
        ),
        "a retention policy or a hold forbids replacing or deleting it: use a bucket without one",
    ),
    (
        _NO_BUCKET | {"404"},
        "the bucket does not exist: create it, or correct the URL",
    ),
    (
        frozenset(
            {
                "401",
                "InvalidAccessKeyId",
                "SignatureDoesNotMatch",
                "ExpiredToken",
                "InvalidToken",
                "AuthenticationFailed",
            }
        ),
        "the credentials are not valid there: check the keys or the role, the endpoint and the "
        "clock of this host",
    ),
    (
        frozenset({"403", "AccessDenied"}),
        "the credentials lack a permission: allow reading, writing, listing and deleting of "
        "objects in this bucket",
    ),
    (
        frozenset({"400", "405", "501"}),
        "the server rejects this request: check the endpoint and region, or use another server",
    ),
)


class Secrets:
    """Values to redact from messages."""

    def __init__(self, values: Iterable[str | None] = ()) -> None:
        self._values: set[str] = set()
        self.add(values)

    def add(self, values: Iterable[str | None]) -> None:
        """Remember secrets to redact.

        Very short values are ignored, because they would garble ordinary words.
        """
        self._values |= {value for value in values if value and len(value) >= _MIN_SECRET_CHARS}

    def without(self, text: str) -> str:
        """Return the text with all secrets and signatures redacted, shortened for display."""
        for value in sorted(self._values, key=len, reverse=True):
            text = text.replace(value, "***")
        text = _TAGGED.sub(
            r"<\1>***</\1>", _SIGNED.sub(r"\1***", text.partition("\n\nDebug source")[0])
        )
        return " ".join(text.split())[:_MAX_CHARS]


def explained(
    path: str,
    error: BaseException,
    secrets: Secrets,
    scheme: str = "s3",
    *,
    can_refresh: bool = False,
) -> Exception:
    """Return the exception to raise instead of `error`. Its cause is a redacted copy of `error`.

    With `can_refresh`, a provider supplies the credentials, so an expired token is worth a retry.
    """
    text = secrets.without(str(error))
    is_stale = can_refresh and "ExpiredToken" in _codes(str(error))
    result = (
        Transient(f"{path or 'the store'}: {text}")
        if is_stale
        else _meaning(path, error, str(error), text, scheme)
    )
    result.__cause__ = _copy(error, text)
    return result


def has_code(error: Exception, *codes: str) -> bool:
    """Return True if the server answered with one of these HTTP statuses or error codes."""
    return not _codes(str(error)).isdisjoint(codes)


def is_conflict(error: Exception) -> bool:
    """Return True if an `explained` error was the answer 409 or 412.

    A conditional put gets those if the object exists. They have other reasons too, such as another
    request in progress or an archived blob, although obstore calls every 409 "already exists".
    """
    return isinstance(error.__cause__, (AlreadyExistsError, PreconditionError))


def _meaning(path: str, error: BaseException, raw: str, text: str, scheme: str) -> Exception:
    codes = _codes(raw)
    if isinstance(error, FileNotFoundError) and not codes & _NO_BUCKET:
        return FileNotFoundError(errno.ENOENT, "not there", path)
    remedy = _remedy(error, codes, raw, scheme)
    return (
        Permanent(f"{path or 'the store'}: {remedy} ({text})")
        if remedy
        else Transient(f"{path or 'the store'}: {text}")
    )


def _codes(raw: str) -> set[str]:
    """Parse the HTTP status and error code from a message. obstore has no fields for them."""
    return {*_STATUS.findall(raw), *(code for pair in _CODE.findall(raw) for code in pair if code)}


def _remedy(error: BaseException, codes: set[str], raw: str, scheme: str) -> str:
    if isinstance(error, UnauthenticatedError) or (
        _METADATA_HOST in raw and codes & {"400", "401", "403", "404"}
    ):
        return (
            f"no valid credentials: set {_KEY_VARIABLES.get(scheme, 'the keys')}, attach a role "
            "to the machine, or pass a provider"
        )
    # obstore reports S3's 301 without its status code.
    if codes & _WRONG_REGION or "redirect without LOCATION" in raw:
        return (
            "the bucket is in another region: set AWS_REGION"
            if scheme == "s3"
            else "the server redirects requests: check the endpoint"
        )
    for known, remedy in _REMEDIES:
        if codes & known and not codes & _PASSING:
            return remedy
    # Azure answers a delete in a batch, and obstore passes on only the status of each part.
    if scheme == "az" and "(code: 409)" in raw:
        return "it cannot be deleted: remove its retention policy, its hold or its snapshots"
    if isinstance(error, PermissionDeniedError):
        return (
            "the credentials lack a permission: allow reading, writing, listing and deleting of "
            "objects in this bucket"
        )
    if isinstance(error, (NotSupportedError, NotImplementedError)):
        return "this kind of store does not support the request: use another one"
    if isinstance(error, (InvalidPathError, UnknownConfigurationKeyError, ValueError)):
        return "not accepted: correct the name or the setting"
    if "builder error" in raw:
        return "the request is not allowed: plain HTTP needs an endpoint that starts with http://"
    return ""


def _copy(error: BaseException, text: str) -> BaseException:
    if isinstance(error, OSError):
        return type(error)(error.errno, text) if error.errno else type(error)(text)
    return (
        type(error)(text)
        if isinstance(error, BaseError)
        else RuntimeError(f"{type(error).__name__}: {text}")
    )

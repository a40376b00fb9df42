"""Credentials and region from the AWS profile: AWS_PROFILE, or "default".

obstore, the client library for buckets, does not read `~/.aws` itself.
"""

from __future__ import annotations

import configparser
import os
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta, timezone
from typing import Any

from unbroken.core.log import logger
from unbroken.core.ports import environment

LIFETIME = timedelta(minutes=9)
"""How long credentials are cached. botocore may return a token that has only 10 minutes left."""

_NEEDS_BOTO3 = {"role_arn", "sso_session", "sso_start_url", "credential_process", "login_session"}


def provider() -> Callable[[], Mapping[str, Any]] | None:
    """Return a provider of the profile's credentials, or None if the environment or the machine's
    role supplies them.

    Raises:
        ValueError: AWS_PROFILE names a profile that does not exist, or that needs boto3 and it is
            not installed.
    """
    name = environment("AWS_PROFILE")
    if environment("AWS_ACCESS_KEY_ID") or (
        environment("AWS_WEB_IDENTITY_TOKEN_FILE") and not name
    ):
        return None
    settings = _settings()
    if settings is None:
        if name:
            raise ValueError(
                f"AWS_PROFILE={name!r} was not found in the AWS config and credentials files. "
                "Correct it or unset it."
            )
        return None
    if not settings.keys() & _NEEDS_BOTO3:
        return _read_keys if "aws_access_key_id" in settings else None
    try:
        from obstore.auth.boto3 import Boto3CredentialProvider
    except ImportError as error:
        message = (
            f"The AWS profile {name or 'default'!r} uses a role, SSO or a credential process. To "
            "use it, pip install boto3."
        )
        if name:
            raise ValueError(message) from error
        logger.warning(message)
        return None
    # Pass only the method. The provider's `config` has a region that ignores AWS_REGION.
    return Boto3CredentialProvider(ttl=LIFETIME).__call__


def endpoint() -> str:
    """Return the S3 server that the environment names, or ""."""
    return (
        environment("AWS_ENDPOINT_URL_S3")
        or environment("AWS_ENDPOINT_URL")
        or environment("AWS_ENDPOINT")
    )


def region() -> str:
    """Return the profile's region, or "" if it has none or the environment sets one."""
    return (
        ""
        if environment("AWS_REGION") or environment("AWS_DEFAULT_REGION")
        else (_settings() or {}).get("region", "")
    )


class NamedProfile:
    """A credential provider for one profile, for commands that use two servers.

    Raises ValueError if the profile has no keys.
    """

    def __init__(self, name: str) -> None:
        settings = _settings(name) or {}
        if not settings.keys() >= {"aws_access_key_id", "aws_secret_access_key"}:
            raise ValueError(
                f"The AWS profile {name!r} does not exist or has no keys. For a role or SSO, set "
                "AWS_PROFILE instead."
            )
        self._name = name
        self.endpoint = settings.get("endpoint_url")
        # obstore would prefer that variable to the profile's endpoint.
        if self.endpoint and environment("AWS_ENDPOINT_URL_S3") not in ("", self.endpoint):
            raise ValueError(
                f"AWS_ENDPOINT_URL_S3 would override the endpoint of profile {name!r}. Set "
                "AWS_ENDPOINT_URL instead."
            )
        self.config = {"region": settings["region"]} if "region" in settings else {}

    def __call__(self) -> dict[str, Any]:
        return _read_keys(self._name)


def _read_keys(name: str = "") -> dict[str, Any]:
    """Read the files again on each call, because login tools rotate the keys in them."""
    settings = _settings(name) or {}
    return {
        "access_key_id": settings["aws_access_key_id"],
        "secret_access_key": settings["aws_secret_access_key"],
        "token": settings.get("aws_session_token"),
        "expires_at": datetime.now(timezone.utc) + LIFETIME,
    }


def _settings(name: str = "") -> dict[str, str] | None:
    name, found = name or environment("AWS_PROFILE") or "default", None
    for variable, default in (
        ("AWS_CONFIG_FILE", "~/.aws/config"),
        ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
    ):
        parser = configparser.RawConfigParser(strict=False)
        path = os.path.expanduser(environment(variable) or default)
        try:
            parser.read(path, encoding="utf-8")
        except (configparser.Error, UnicodeError):
            # The error quotes the line, which may hold a secret.
            logger.warning(f"Ignoring {path}: it is not a valid INI file.")
            continue
        for section in (name, f"profile {name}", f'profile "{name}"'):
            if parser.has_section(section):
                found = (found or {}) | dict(parser[section])
    return found

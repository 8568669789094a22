"""Turns the variables of a credentials file, or of the environment, into obstore's options."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from obstore.exceptions import BaseError, UnknownConfigurationKeyError
from obstore.store import ObjectStore, from_url

from raftkv_backup.errors import TargetError
from raftkv_backup.target_address import variable_prefix

__all__ = ["open_bucket"]

_RETRIES: Final[Any] = {"max_retries": 3, "retry_timeout": timedelta(seconds=30)}
_CLIENT_DEFAULTS: Final = {"connect_timeout": "5s", "timeout": "120s"}
"""Default HTTP timeouts, long enough to transfer an 8 MiB part."""
_CLIENT_OPTION: Final = re.compile(
    r"allow_(http|invalid_certificates)|(connect_|read_|pool_idle_)?timeout|default_content_type|http[12]_only|"
    r"http2_(keep_alive_(interval|timeout|while_idle)|max_frame_size)|pool_max_idle_per_host|randomize_addresses|"
    r"proxy_(url|ca_certificate|excludes)|user_agent|ca_bundle"
)
"""Matches HTTP client options. obstore panics if they are passed as store options."""
_IDENTITY: Final = r"(ACCESS|ACCOUNT|MASTER|SAS)_KEY|_TOKEN|CLIENT_SECRET|SERVICE_ACCOUNT|APPLICATION_CREDENTIALS"
_ENDPOINT: Final = r"^(AWS|AZURE|AZURE_STORAGE)_ENDPOINT"
_CONFLICTS: Final = {
    r"^AWS_SECRET_ACCESS_KEY": r"_TOKEN|SKIP_SIGNATURE",
    rf"^(AZURE|GOOGLE).*({_IDENTITY})": rf"{_IDENTITY}|SKIP_SIGNATURE",
    _ENDPOINT: _ENDPOINT,
    r"_REGION$": r"_REGION$",
}
"""Maps variables in a credentials file to the environment variables that would conflict with them."""
_VALUE_FORMATS: Final = {
    r"(?<!USE_FABRIC)_(ENDPOINT|URL|URL_S3)$": (r"(https?|socks5h?)://[!-~]+", "a URL, such as https://host:9000"),
    r"_(TIMEOUT|INTERVAL)$": (r"(\d+ ?[a-z]+ ?)+", "a time with its unit, such as 30s"),
}
_environment_lock: Final = threading.Lock()


def open_bucket(address: str, variables: Mapping[str, str]) -> ObjectStore:
    """Create a bucket client from a credentials file's `variables`. Raises TargetError or obstore's errors.

    The environment supplies what `variables` lack, except conflicting variables, which may be for another account.
    """
    prefix = variable_prefix(address)
    _check_value_formats(variables)
    with _environment_lock:
        # The obstore library always reads the environment, so conflicting variables must be removed meanwhile.
        hidden = {name: os.environ.pop(name) for name in _conflicting_environment_names(variables, prefix)}
        try:
            return _create_client(address, variables, prefix)
        except (BaseError, UnknownConfigurationKeyError) as error:
            # The error may quote a secret, and seldom names the variable.
            name = _find_faulty_variable(address, variables, prefix)
            if name is None:
                raise
            is_unknown = isinstance(error, UnknownConfigurationKeyError)
            fault = "is unknown; remove it" if is_unknown else "has a wrong value, or conflicts with another variable"
            raise TargetError(f"{name} in the credentials file {fault}") from None
        finally:
            os.environ.update(hidden)


def _check_value_formats(variables: Mapping[str, str]) -> None:
    """Raise TargetError if a variable for a URL or a duration has another kind of value."""
    for name, value in variables.items():
        for name_pattern, (value_pattern, expected) in _VALUE_FORMATS.items():
            if re.search(name_pattern, name) and not re.fullmatch(value_pattern, value):
                raise TargetError(f"{name} in the credentials file must be {expected}")


def _conflicting_environment_names(variables: Mapping[str, str], prefix: str) -> list[str]:
    """Return the provider's environment variables that conflict with the credentials file's `variables`."""
    patterns = [
        in_environment
        for in_file, in_environment in _CONFLICTS.items()
        if any(re.search(in_file, name) for name in variables)
    ]
    provider_names = [name for name in os.environ if name.startswith(prefix)]
    return [name for name in provider_names if any(re.search(pattern, name) for pattern in patterns)]


def _find_faulty_variable(address: str, variables: Mapping[str, str], prefix: str) -> str | None:
    """Return the last variable without which the client can be created; None if no single one is to blame."""
    for suspect in reversed([*variables]):
        with suppress(BaseError, UnknownConfigurationKeyError):
            _create_client(address, {name: value for name, value in variables.items() if name != suspect}, prefix)
            return suspect
    return None


def _create_client(address: str, variables: Mapping[str, str], prefix: str) -> ObjectStore:
    """Create a bucket client, splitting `variables` into HTTP client options and the store's configuration.

    Each variable's name begins with the cloud provider's `prefix`, such as `AWS_`.
    """
    http_options: Any = dict(_CLIENT_DEFAULTS)
    # This is the only HTTP option taken from the environment, whose timeouts and proxies are for other programs.
    http_options["allow_http"] = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("true", "1")
    store_config: Any = {}
    if prefix == "AWS_":
        # Not every S3-compatible store has bulk deletes.
        store_config["aws_disable_bulk_delete"] = "true"

    for name, value in variables.items():
        option = name[len(prefix) :].lower()
        if _CLIENT_OPTION.fullmatch(option):
            http_options[option] = value
        else:
            store_config[name.lower()] = value

    ca_bundle_path = http_options.pop("ca_bundle", "")
    if ca_bundle_path:
        try:
            http_options["root_certificate"] = Path(ca_bundle_path).read_bytes()
        except OSError as error:
            raise TargetError(f"cannot read the file in {prefix}CA_BUNDLE: {error.strerror}") from None

    return from_url(address, config=store_config, client_options=http_options, retry_config=_RETRIES)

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
_FORMS: Final = {
    r"(?<!USE_FABRIC)_(ENDPOINT|URL|URL_S3)$": (r"(https?|socks5h?)://[!-~]+", "a URL, such as https://host:9000"),
    r"_(TIMEOUT|INTERVAL)$": (r"(\d+ ?[a-z]+ ?)+", "a time with its unit, such as 30s"),
}
_environment_lock: Final = threading.Lock()


def open_bucket(address: str, variables: Mapping[str, str]) -> ObjectStore:
    """Create an object store client without making a request. Raises TargetError or obstore's errors.

    The environment supplies what `variables` lack, except conflicting variables, which may be for another account.
    """
    prefix = variable_prefix(address)
    for name, value in variables.items():
        for ending, (form, wanted) in _FORMS.items():
            if re.search(ending, name) and not re.fullmatch(form, value):
                raise TargetError(f"{name} in the credentials file must be {wanted}")

    conflicts = [each for own, each in _CONFLICTS.items() if any(re.search(own, name) for name in variables)]
    with _environment_lock:  # obstore always reads the environment
        names = [name for name in os.environ if name.startswith(prefix)]
        hidden = {name: os.environ.pop(name) for name in names if any(re.search(each, name) for each in conflicts)}
        try:
            return _open(address, variables, prefix)
        except (BaseError, UnknownConfigurationKeyError) as error:
            is_unknown = isinstance(error, UnknownConfigurationKeyError)
            fault = "is unknown; remove it" if is_unknown else "has a wrong value, or conflicts with another variable"
            # The error may quote a secret and seldom names the variable, so retry without each one to find it.
            for name in reversed([*variables]):
                with suppress(BaseError, UnknownConfigurationKeyError):
                    _open(address, {each: value for each, value in variables.items() if each != name}, prefix)
                    raise TargetError(f"{name} in the credentials file {fault}") from None
            raise
        finally:
            os.environ.update(hidden)


def _open(address: str, variables: Mapping[str, str], prefix: str) -> ObjectStore:
    """Create the client of a bucket from the provider's variables, whose names begin with `prefix`."""
    client: Any = dict(_CLIENT_DEFAULTS)
    config: Any = {"aws_disable_bulk_delete": "true"} if prefix == "AWS_" else {}  # not in every S3 clone
    client["allow_http"] = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("true", "1")
    for name, value in variables.items():  # the environment's timeouts and proxies are for other programs
        option = name[len(prefix) :].lower()
        if _CLIENT_OPTION.fullmatch(option):
            client[option] = value
        else:
            config[name.lower()] = value

    authorities = client.pop("ca_bundle", "")
    if authorities:
        try:
            client["root_certificate"] = Path(authorities).read_bytes()
        except OSError as error:
            raise TargetError(f"cannot read the file in {prefix}CA_BUNDLE: {error.strerror}") from None

    return from_url(address, config=config, client_options=client, retry_config=_RETRIES)

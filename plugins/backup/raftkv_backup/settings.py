"""The settings in `[service.backup]`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from raftkv_backup.target_address import check_address
from raftkv_core.errors import ConfigError

__all__ = ["KEEP", "BackupSettings", "Rule", "parse_rules"]

KEEP: Final = "all for 2 days, daily for a month"
_UNITS_S: Final = {"hour": 3_600, "day": 86_400, "week": 604_800, "month": 31 * 86_400, "year": 366 * 86_400}
_PERIODS_S: Final = {"all": 0, "hourly": 3_600, "daily": 86_400, "weekly": 604_800, "monthly": 30 * 86_400}
_RULE: Final = rf"({'|'.join(_PERIODS_S)}) for (an?|[1-9][0-9]{{0,5}}) ({'|'.join(_UNITS_S)})s?"


class Rule(NamedTuple):
    """A retention rule: keep one full backup per `period_s` for at least `age_s`. Period 0 keeps every backup."""

    period_s: int
    age_s: int


def parse_rules(text: str) -> list[Rule]:
    """Parse the retention rules in the `keep` setting. Raises ValueError."""
    rules = []
    for each in text.split(","):
        found = re.fullmatch(_RULE, " ".join(each.split()))
        if not found:
            raise ValueError(
                'the setting `keep` is invalid; expected a value such as "all for 2 days, daily for a month", with '
                f"{', '.join(_PERIODS_S)}, and a number of hours, days, weeks, months or years"
            )
        period, amount, unit = found.group(1, 2, 3)
        count = int(amount) if amount.isdigit() else 1  # as in "for a month"
        rules.append(Rule(_PERIODS_S[period], count * _UNITS_S[unit]))
    return rules


class BackupSettings(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """Where backups go, how often, and how long they stay. Give every member the same."""

    target: Annotated[str, Meta(description="an absolute directory, or s3://, gs:// or az:// with BUCKET/PATH")]
    recipients: Annotated[
        tuple[str, ...], Meta(description="public keys of age; each one's private key can restore", min_length=1)
    ]
    credentials_file: Annotated[str, Meta(description="file with the store's variables, such as AWS_REGION=…")] = ""
    interval_s: Annotated[float, Meta(description="seconds between two uploads of changes", gt=0, le=3_600)] = 10.0
    full_interval_s: Annotated[float, Meta(description="seconds between two full backups", gt=0)] = 3_600.0
    late_after_s: Annotated[
        float, Meta(description="`raftkv doctor` fails when a change waits longer for its upload", gt=0)
    ] = 300.0
    keep: Annotated[str, Meta(description="which backups stay, and how long")] = KEEP

    def __post_init__(self) -> None:
        try:
            check_address(self.target)
        except ConfigError as error:
            raise ValueError(str(error)) from None
        if not (self.target.startswith("/") or "://" in self.target):
            raise ValueError("a backup target directory must be an absolute path")
        if self.late_after_s <= self.interval_s:
            raise ValueError("late_after_s must be larger than interval_s")
        parse_rules(self.keep)

    @property
    def credentials(self) -> Path | None:
        return Path(self.credentials_file) if self.credentials_file else None

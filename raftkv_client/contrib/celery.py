"""A scheduler for Celery beat that runs on any number of hosts: `celery beat -S raftkv`.

One of them is elected. It records each run behind its fencing token, and only then sends the task. So a successor
continues from the recorded times, and a former leader can send nothing that its successor sends too.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

from celery import beat

from raftkv_client.client import Client, Lock
from raftkv_client.contrib.leadership import POLL_INTERVAL_S, Leadership, log
from raftkv_client.errors import ClientError
from raftkv_client.transactions import put

__all__ = ["Scheduler"]


class _NotLeading(ClientError):
    """The store refused a record, because another process may lead by now."""


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """Runs the app's `beat_schedule`. These settings of the app are optional:

    raftkv_client: a `Client`; by default one from RAFTKV_URL and the other variables.
    raftkv_prefix: where the last runs are kept; by default `celery-beat/NAME/`, with the app's name.
    raftkv_ttl: seconds until another host takes over from one that died; 10 by default.
    """

    def __init__(self, app: Any, *arguments: Any, **options: Any) -> None:
        self._client: Client = app.conf.get("raftkv_client") or Client()
        self._prefix: str = app.conf.get("raftkv_prefix") or f"celery-beat/{app.main or 'default'}/"
        self._leadership = Leadership(self._client, self._prefix, app.conf.get("raftkv_ttl") or 10.0)
        self._loaded_in: Lock | None = None
        """The term in which the entries got their last runs from the store."""
        self._is_ticking = False
        super().__init__(app, *arguments, **options)

    @property
    def info(self) -> str:
        return f"    . db -> {self._client!r}, {self._prefix}"

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send one task that is due, if this process leads. Returns the seconds until the next call."""
        self._is_ticking = True
        try:
            term = self._leadership.poll()
            if term is None:
                return POLL_INTERVAL_S
            if term is not self._loaded_in:
                self._load()
                self._loaded_in = term
            return float(super().tick(*arguments, **options))
        except ClientError as error:
            log.warning("beat sends nothing for now: %s", error)
            self._loaded_in = None
            if isinstance(error, _NotLeading):
                self._leadership.resign()
            return POLL_INTERVAL_S
        finally:
            self._is_ticking = False

    def reserve(self, entry: Any) -> Any:
        """Record a run. Celery sends the task only if this returns."""
        _ = self.producer  # connects to the broker first, so that no run is recorded while it was never reached
        following = next(entry)
        self._record(following)
        self.schedule[entry.name] = following
        return following

    def close(self) -> None:
        """Let another host take over."""
        if not self._is_ticking:  # a signal handler may call this during a request; beat calls it again at its end
            self._leadership.resign()
        super().close()

    def _load(self) -> None:
        """Read the last runs. A new entry gets a record at once, or each takeover would begin its interval anew."""
        stored = {each.key.removeprefix(self._prefix): each for each in self._client.range(self._prefix)}
        for name, entry in self.schedule.items():
            if name in stored:
                try:
                    record = stored[name].json()
                    last, count = datetime.fromisoformat(record["last_run_at"]), int(record["total_run_count"])
                except (KeyError, TypeError, ValueError) as error:
                    log.error("%s%s is no record of a run (%r); it begins anew", self._prefix, name, error)
                    entry.last_run_at = entry.default_now()
                else:
                    zone = entry.default_now().tzinfo  # a crontab reads the hour in it; `nowfun` may choose another
                    entry.last_run_at, entry.total_run_count = last.astimezone(zone) if zone else last, count
                    continue
            self._record(entry)
        self._heap = None  # Celery sorts the entries again

    def _record(self, entry: Any) -> None:
        record = {"last_run_at": entry.last_run_at.isoformat(), "total_run_count": entry.total_run_count}
        if not self._leadership.write([put(self._prefix + entry.name, json=record)]):
            raise _NotLeading("another host may lead by now")

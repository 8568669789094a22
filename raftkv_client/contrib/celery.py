"""A scheduler for Celery beat that runs on any number of hosts: `celery beat -S raftkv`.

One host is elected leader. It records each run in a write guarded by its fencing token, and only then sends the task.
So a successor continues from the recorded times, and a former leader can send nothing that its successor sends too.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timezone
from time import monotonic
from typing import Any, Final

from celery import beat
from celery.exceptions import ImproperlyConfigured

from raftkv_client import values
from raftkv_client.client import Client, Lock
from raftkv_client.connections.local import background_work
from raftkv_client.connections.request_log import OutageLog
from raftkv_client.contrib.future_date_warning import FutureRuns
from raftkv_client.contrib.job_record_parsing import read_summary
from raftkv_client.contrib.leadership import POLL_INTERVAL_S, Leadership, log
from raftkv_client.errors import ClientError, Forbidden, InvalidRequest, OutcomeUnknown, QuotaExceeded, Unauthorized
from raftkv_client.transactions import put

__all__ = ["Scheduler"]

_BROKER_TRUSTED_S: Final = 0.5
"""How long a successful check of the broker is cached, so that tasks that are due together share one check."""
_RETRY_INTERVAL_S: Final = 60.0
"""The delay before a task's schedule is evaluated again after it raised an exception."""


class _CannotLead(ClientError):
    """Raised if this scheduler must not send tasks: the broker is unreachable, or its leadership may be lost."""


class _Entry(beat.ScheduleEntry):  # type: ignore[misc]  # Celery has no types
    """A schedule entry that survives exceptions from its schedule.

    Before Celery 5.7, such an exception stops beat, and a first entry that is not due delays the others. So a failing
    entry counts as due, and `Scheduler.reserve` skips the run.
    """

    # This must be a slot, because Celery passes all attributes in `__dict__` to the constructor.
    __slots__ = ("has_failed",)

    def is_due(self) -> Any:
        self.has_failed = False
        try:
            is_due, wait_s = super().is_due()
            return is_due, None if wait_s is None else float(wait_s)
        except Exception:  # noqa: BLE001 - a project's own schedule may raise anything, and the other tasks must go on
            log.exception("cannot evaluate the schedule of the task %.200r, so it is not sent", self.name)
            self.has_failed = True
            return True, _RETRY_INTERVAL_S

    def default_now(self) -> Any:
        try:
            return super().default_now()
        except Exception:  # noqa: BLE001 - from the schedule's `nowfun`; `is_due` reports it
            return self.app.now()


class Scheduler(beat.Scheduler):  # type: ignore[misc]  # Celery has no types
    """Runs the app's `beat_schedule`. The app's settings below are optional.

    A task that has missed runs makes up for them with a single run. It starts afresh if you change Celery's time
    zone, or remove the task and add it again. While a leader with older code runs, a new task is not sent, and that
    run may be skipped.

    A leader that cannot connect to the broker resigns. If sending fails later, it logs that and does not retry,
    because the task may have arrived. With Redis as the broker, set `socket_timeout` in `broker_transport_options`,
    or sending can hang.

    raftkv_client: a `Client`; by default one from RAFTKV_URL and the other variables.
    raftkv_prefix: where the last runs are kept; by default `celery-beat/NAME/`, with the app's name.
    raftkv_ttl: seconds until another host takes over from one that died; 10 by default.
    """

    Entry = _Entry

    def __init__(self, app: Any, *arguments: Any, **options: Any) -> None:
        self._client: Client = app.conf.get("raftkv_client") or Client()
        self._prefix: str = app.conf.get("raftkv_prefix") or f"celery-beat/{app.main or 'default'}/"
        self._leadership = Leadership(self._client, self._prefix, app.conf.get("raftkv_ttl") or 10.0)
        self._loaded_in: Lock | None = None
        """The term in which the entries got their last runs from the store."""
        self._outage_log = OutageLog()
        self._future_runs = FutureRuns("restart this beat")
        self._is_ticking = False
        self._is_recorded = True
        """Whether the run that `reserve` has just seen may be sent."""
        self._broker_trusted_until = 0.0
        self._started_s: float = app.now().timestamp()
        self._may_share_prefix_with_other_apps = app.main in (None, "", "__main__") and not app.conf.get(
            "raftkv_prefix"
        )

        super().__init__(app, *arguments, **options)

    @property
    def info(self) -> str:
        return f"    . db -> {self._client!r}, {self._prefix}"

    def setup_schedule(self) -> None:
        """Load the app's `beat_schedule`, and add Celery's own task that deletes expired results."""
        self.merge_inplace(self.app.conf.beat_schedule)
        # The base class adds that task first, and the merge then removes it.
        self.install_default_entries(self.schedule)

    def merge_inplace(self, b: Mapping[Any, Any]) -> None:
        """Merge the app's `beat_schedule`, skipping invalid entries that would crash beat."""
        super().merge_inplace({name: fields for name, fields in b.items() if self._is_usable(name, fields)})

    def _is_usable(self, name: object, fields: Any) -> bool:
        """Return whether an entry of `beat_schedule` can be built and recorded. If not, log the reason."""
        try:
            if not isinstance(name, str):
                raise TypeError("a Celery task's name must be text")
            entry = self.Entry(**dict(fields, name=name, app=self.app))
            for each in (entry, next(entry)):
                self._describe(each)
        except Exception:  # noqa: BLE001 - Celery checks no field, so a wrong one may raise anything
            log.exception("the task %.200r is never sent; correct its entry in `beat_schedule`", name)
            return False
        return True

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send one task that is due, if this process leads. Returns the seconds until the next call.

        Raises ImproperlyConfigured, which stops beat, if this app and the leader are different apps without names.
        """
        self._is_ticking = True
        try:
            with background_work(self._leadership.has_reached_store):
                term = self._leadership.poll(self._check_broker)
                if term is not None and term is not self._loaded_in:
                    self._load_last_runs()
                    if self._may_share_prefix_with_other_apps:
                        self._publish_tasks()
                    self._loaded_in = term
                if term is None and self._may_share_prefix_with_other_apps:
                    self._refuse_leader_of_another_app()

                last_runs = ((self._prefix + name, entry.last_run_at) for name, entry in self.schedule.items())
                self._future_runs.warn(self.app.now().timestamp(), last_runs)
                wait_s = POLL_INTERVAL_S if term is None else float(super().tick(*arguments, **options))
        except ClientError as error:
            self._outage_log.note_failure("beat sends no tasks for now: %s", error)
            self._loaded_in = None
            self._leadership.resign()
            return POLL_INTERVAL_S
        else:
            self._outage_log.note_success("beat works again")
            return wait_s
        finally:
            self._is_ticking = False

    def reserve(self, entry: Any) -> Any:
        """Record a scheduled task's run in the store. The task is sent to the broker only if that write succeeds."""
        if getattr(entry, "has_failed", False):
            self._is_recorded = False
            return entry
        self._check_broker()
        # This connects to the broker first, so that no run is recorded for a broker that was never reached.
        _ = self.producer
        following = next(entry)
        self._is_recorded = self._record_last_run(following)
        self.schedule[entry.name] = following
        return following

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        if self._is_recorded:
            super().apply_entry(entry, producer=producer)

    def apply_async(self, entry: Any, *arguments: Any, **options: Any) -> Any:
        try:
            return super().apply_async(entry, *arguments, **options)
        except beat.SchedulingError:
            log.error("the run of %r may or may not have been sent, and is not repeated", entry.name)
            self._broker_trusted_until = 0.0
            raise

    def close(self) -> None:
        """Resign from the election, so that another host takes over at once."""
        # A signal handler may call this in the middle of a request. Beat calls it again when it ends.
        if not self._is_ticking:
            self._leadership.resign()
        super().close()

    def _check_broker(self) -> None:
        """Raise _CannotLead unless the broker, or one of its alternatives, takes a new connection."""
        if monotonic() < self._broker_trusted_until:
            return
        with self.app.connection_for_write() as connection:
            # The Redis transport has no timeouts by default.
            if connection.transport.driver_type == "redis":
                limits = dict.fromkeys(("socket_timeout", "socket_connect_timeout"), connection.connect_timeout)
                connection.transport_options = {**limits, **connection.transport_options}
            try:
                connection.ensure_connection(max_retries=2 * len(connection.alt), interval_start=0, interval_step=0)
            except Exception as error:
                # Each of Celery's transports raises its own kinds of errors.
                raise _CannotLead(f"the broker is unreachable, so another host may take over: {error}") from error

        self._broker_trusted_until = monotonic() + _BROKER_TRUSTED_S

    def _scheduled_tasks(self) -> set[str]:
        """Return the names of the tasks in the schedule, except Celery's own, which all apps have in common."""
        tasks = (str(entry.task) for entry in self.schedule.values())
        return {task for task in tasks if not task.startswith("celery.")}

    def _publish_tasks(self) -> None:
        """Store this leader's name and tasks, for the standbys, in the key that equals the prefix."""
        published = {"leader": self._leadership.candidate, "tasks": sorted(self._scheduled_tasks())}
        try:
            self._leadership.write([put(self._prefix, json=published)])
        except (InvalidRequest, QuotaExceeded) as error:
            log.warning("the store refuses the list of this app's tasks in %r: %s", self._prefix, error)

    def _refuse_leader_of_another_app(self) -> None:
        """Raise ImproperlyConfigured if the leader sends none of this app's tasks.

        One common task counts as the same app, because a deploy may add and remove tasks.
        """
        stored = self._client.get(self._prefix)
        published = stored.json() if stored else None
        if published is None or published["leader"] != self._leadership.leader:
            # The current leader has not listed its tasks yet.
            return

        own_tasks = self._scheduled_tasks()
        if own_tasks and own_tasks.isdisjoint(published["tasks"]):
            raise ImproperlyConfigured(
                f"another Celery app without a name already uses {self._prefix!r}, so this app would send no tasks. "
                "Name this app, as in Celery('shop'), or set `raftkv_prefix`. If you have only replaced all of its "
                "tasks, stop its old beats first"
            )

    def _load_last_runs(self) -> None:
        """Load the scheduled tasks' last run times from the store, after this scheduler has become the leader."""
        records = {each.key.removeprefix(self._prefix): each for each in self._client.range(self._prefix)}
        for name, entry in self.schedule.items():
            is_record_current = name in records and self._restore_last_run(entry, records[name])
            if not is_record_current:
                # Even a task that has never run is stored, or each failover would restart its interval.
                self._record_last_run(entry)

        # Mark the records of tasks that have left the schedule, so that their missed runs are not made up later.
        for name, record in records.items():
            if (
                name not in self.schedule
                and not self._may_share_prefix_with_other_apps
                and _is_record_of(name, record)
            ):
                self._write_record(name, {**record.json(), "removed_s": self.app.now().timestamp()})

        # This makes Celery sort the entries by their new times.
        self._heap = None

    def _restore_last_run(self, entry: Any, stored: values.Entry) -> bool:
        """Set a schedule entry's last run from its stored record, or to now if the record is unusable.

        Returns False if the record must be rewritten. A record has `removed_s` if its task once left the schedule.
        """
        # A crontab is evaluated in the zone of the entry's own clock, which may differ from the app's.
        now = entry.default_now()
        entry.last_run_at = now
        entry.total_run_count = 0
        try:
            record = stored.json()
            stored_last_run = datetime.fromisoformat(record["last_run_at"])
            run_count = int(record["total_run_count"])
            was_added_back = "removed_s" in record and record["removed_s"] < self._started_s
        except (KeyError, TypeError, ValueError) as error:
            log.error("key %s holds no valid last run time (%r); resetting it", stored.key, error)
            return False

        last_run = stored_last_run.astimezone(now.tzinfo) if now.tzinfo else stored_last_run
        if "zone" in record:
            is_same_zone = record["zone"] == self._zone()
        else:
            # An old record has no zone, so only the UTC offsets can be compared.
            is_same_zone = last_run.utcoffset() == stored_last_run.utcoffset()
        if not is_same_zone:
            log.warning("the time zone has changed, so the last run time stored in %s is reset", stored.key)
            return False

        if was_added_back:
            # The runs that the task missed before this process started must not be made up.
            last_run = datetime.fromtimestamp(max(stored_last_run.timestamp(), self._started_s), now.tzinfo)
            run_count = 0

        entry.last_run_at = last_run
        entry.total_run_count = run_count
        self._future_runs.note(last_run)
        return "removed_s" not in record and record.get("schedule") == repr(entry.schedule)

    def _zone(self) -> list[object]:
        return [str(self.app.conf.timezone or "UTC"), bool(self.app.conf.enable_utc)]

    def _record_last_run(self, entry: Any) -> bool:
        self._future_runs.note(entry.last_run_at)
        return self._write_record(entry.name, self._describe(entry))

    def _describe(self, entry: Any) -> dict[str, Any]:
        return {
            "last_run_at": entry.last_run_at.isoformat(),
            "total_run_count": entry.total_run_count,
            "next_run_at": _next_run(entry),
            "name": entry.name,
            "schedule": repr(entry.schedule),
            "zone": self._zone(),
        }

    def _write_record(self, name: str, record: dict[str, Any]) -> bool:
        """Store the schedule record of the task `name`, provided that this scheduler is still the elected leader.

        Returns True if the record was stored, and False if the store or a proxy rejects only this record.
        Raises ClientError for a failure that affects all tasks, such as a missing permission.
        """
        try:
            if not self._leadership.write([put(self._prefix + name, json=record)]):
                raise _CannotLead("this scheduler may have lost leadership to another host")
        except (Forbidden, Unauthorized):
            # These subclasses of InvalidRequest affect all tasks.
            raise
        except (InvalidRequest, QuotaExceeded) as error:
            if isinstance(error, QuotaExceeded) and self._client.get(self._prefix + name) is not None:
                # A task that already has a record keeps its run, which is retried once the quota has room.
                raise
            log.error("the store refuses to record the run of the task %.200r, so it is not sent: %s", name, error)
            return False
        except OutcomeUnknown as error:
            is_permanent_proxy_error = error.code == "foreign_answer" and not error.retryable
            if not is_permanent_proxy_error:
                raise
            log.error("a proxy error prevents recording the task %.200r, so it is not sent: %s", name, error)
            return False

        return True


def _is_record_of(name: str, stored: values.Entry) -> bool:
    """Return whether a key holds this task's record; the prefix may also contain other keys or another app's."""
    summary = read_summary(stored.value)
    if summary is None or summary.scheduler != "celery":
        return False
    return "/" not in name or stored.json().get("name") == name


def _next_run(entry: Any) -> str | None:
    try:
        remaining = entry.schedule.remaining_estimate(entry.last_run_at)
        return str((entry.default_now().astimezone(timezone.utc) + remaining).isoformat())
    except Exception as error:  # noqa: BLE001 - a project's own schedule need not know, and this is only shown
        log.debug("the next run of %r is unknown: %r", entry.name, error)
        return None

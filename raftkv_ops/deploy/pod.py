"""A node in a StatefulSet's pod, and the Kubernetes operations that manage it.

`raftkv deploy` implements them with kubectl, and the chart's Job with the API.
"""

from __future__ import annotations

import json
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

from raftkv_ops.deploy.rollout import POLL_INTERVAL_S, CommandFailed, Node, say

__all__ = ["CHART_JOB", "LOG_TIMEOUT_S", "REVISION", "Namespace", "Pod", "is_ready"]

CHART_JOB: Final = "raftkv/job"
"""Annotation of the chart's StatefulSet: the name of the Job that was rendered with it."""
REVISION: Final = "controller-revision-hash"
"""Label of a pod: the version of the StatefulSet that it was made from."""
LOG_TIMEOUT_S: Final = 5
"""Timeout for reading a pod's log. If the pod's host is down, Kubernetes takes half a minute to give up."""
_MISSING: Final = "it does not exist; `kubectl get events` says why, such as a missing service account"
_WAIT_S: Final = 600.0
"""Timeout for Kubernetes to schedule a pod and pull its image."""


class Namespace(ABC):
    """Access to the Kubernetes objects of one namespace, by names such as `pod/store-0`.

    Methods raise CommandFailed.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    @abstractmethod
    def get(self, name: str) -> dict[str, Any]:
        """Return an object; empty if there is none."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""

    @abstractmethod
    def post(self, path: str, document: Any) -> None:
        """Send a document to a path of the API."""

    @abstractmethod
    def read_log(self, pod: str, lines: int) -> bytes:
        """Return the end of a node's log."""

    def wait(self, name: str, is_done: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Poll a Kubernetes object, such as `pod/store-0`, until `is_done`, and return it.

        Raises CommandFailed after `_WAIT_S`, or at once if a pod's image cannot be pulled.
        """
        deadline = time.monotonic() + _WAIT_S
        while True:
            found = self.get(name)
            if found and is_done(found):
                return found

            state = json.dumps(found.get("status")) if found else _MISSING
            # The image of a pod that is being deleted does not matter, because its successor may have another.
            is_being_deleted = "deletionTimestamp" in found.get("metadata", {})
            lacks_image = not is_being_deleted and re.search("ImagePullBackOff|InvalidImageName", state)
            if lacks_image or time.monotonic() > deadline:
                raise CommandFailed(f"gave up waiting for {name}: {state}")
            time.sleep(POLL_INTERVAL_S)

    def wait_observed(self, name: str) -> dict[str, Any]:
        """Wait until an object's controller has seen its last change."""
        return self.wait(name, lambda now: now["status"].get("observedGeneration") == now["metadata"]["generation"])


class Pod(Node):
    def __init__(self, node_id: str, place: str, address: str, namespace: Namespace) -> None:
        super().__init__(node_id, place, address)
        self._namespace = namespace
        self._name = f"pod/{place}"
        self.found = namespace.get(self._name)

    def apply(self) -> None:
        """Replace the pod if it needs a restart: a ready one by eviction, any other by deletion."""
        if not self.needs_start:
            # The kubelet updates the mounted files by itself.
            return
        if self.found and is_ready(self._namespace.get(self._name)):
            self._evict()
        elif self.found:
            self._namespace.delete(self._name)
        self.wait_started(instead_of=self.found.get("metadata", {}).get("uid"))

    def wait_started(self, instead_of: str | None = None) -> None:
        """Wait until the pod is no longer Pending. `instead_of` is the uid of a terminating pod to ignore."""
        self.found = self._namespace.wait(
            self._name, lambda pod: pod["metadata"]["uid"] != instead_of and pod["status"]["phase"] != "Pending"
        )

    def show_log_and_roll_back(self) -> None:
        try:
            log = self._namespace.read_log(self.place, 40).decode(errors="replace")
        except CommandFailed as error:
            # The caller is about to report the diagnosis and the remedy, which this error must not replace.
            log = f"the log cannot be read; the pod's host may be down: {error}"
        say(log, "  ")

    def _evict(self) -> None:
        """Evict the pod once the disruption budget allows it.

        The budget also prevents a drain or a concurrent deployment from stopping a second pod.
        """
        budget = f"poddisruptionbudget/{self.place.rpartition('-')[0]}"
        self._namespace.wait(budget, lambda found: found["status"]["disruptionsAllowed"] > 0)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": self.place}}
        self._namespace.post(f"/api/v1/namespaces/{self._namespace.name}/pods/{self.place}/eviction", eviction)


def is_ready(pod: dict[str, Any]) -> bool:
    return ("Ready", "True") in (
        (each["type"], each["status"]) for each in pod.get("status", {}).get("conditions", ())
    )

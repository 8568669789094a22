"""A namespace in memory, with the methods of `OwnNamespace` that need no controller."""

from __future__ import annotations

from copy import deepcopy


class MemoryNamespace:
    name = "infra"

    def __init__(self):
        self.objects = {}

    def get(self, name):
        return deepcopy(self.objects.get(name, {}))

    def create(self, kind, name, _instance, data):
        assert f"{kind.lower()}/{name}" not in self.objects
        self.objects[f"{kind.lower()}/{name}"] = {"data": dict(data)}

    def patch(self, name, changes):
        merged = self.objects[name]["data"] | changes["data"]
        self.objects[name]["data"] = {key: value for key, value in merged.items() if value is not None}

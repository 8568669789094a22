"""A sign-in that answers from a table."""

import time
from contextlib import asynccontextmanager

from raftkv_core import SignedIn, SignIn
from raftkv_server.auth import Access


class Table(SignIn):
    """Answers from a table, whose values may be exceptions."""

    def __init__(self, settings):
        self.table = settings
        self.asked = []
        self.failures = []

    async def run(self):
        if self.failures:
            raise self.failures.pop(0)

    def identify(self, credential):
        self.asked.append(credential)
        if isinstance(answer := self.table.get(credential), Exception):
            raise answer
        return answer


def later(name, seconds=3_600):
    return SignedIn(name, time.time() + seconds)


@asynccontextmanager
async def access_with(teams, **plugins):
    access = Access(teams.store, plugins)
    await access.start()
    yield access
    await access.close()

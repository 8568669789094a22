"""Chooses the objects of an epoch that are no longer needed."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from raftkv_backup.catalog import Catalog
from raftkv_backup.manifest import Cut, upload_prefix
from raftkv_backup.settings import Rule

__all__ = ["expired"]


def expired(catalog: Catalog, rules: Sequence[Rule], now_s: float, abandoned_s: float) -> list[str]:
    """Return the names to delete, in an order that is safe to interrupt. They include the parts without a manifest
    whose upload began before `abandoned_s`."""
    kept = _kept(catalog, rules, now_s)
    cuts = [cut for cut in reversed(catalog.cuts) if cut not in kept]
    known, before = {cut.upload for cut in catalog.cuts}, upload_prefix(abandoned_s)
    uploads = {name: name.rpartition("/")[2].partition("-")[0] for name in catalog.parts}
    return [
        *(cut.name for cut in cuts),
        *(name for cut in cuts for name in cut.part_names),
        *(name for name, upload in uploads.items() if upload not in known and upload < before),
    ]


def _kept(catalog: Catalog, rules: Sequence[Rule], now_s: float) -> set[Cut]:
    links = catalog.links()
    fulls = [cut for cut in links if cut.is_full]
    if not fulls:
        return set(catalog.cuts)
    wanted = [fulls[-1], *(cut for cut in catalog.cuts if cut.log_index > fulls[-1].log_index)]
    for period_s, age_s in rules:
        start_ms = (now_s - age_s) * 1_000
        if period_s:  # the first of each period, which no later backup displaces
            young = (cut for cut in reversed(fulls) if cut.time_ms >= start_ms)
            period = {cut: cut.time_ms // (period_s * 1_000) for cut in fulls}
            wanted += {period[cut]: cut for cut in young}.values()
            wanted += [  # a period without a backup has the state of the last one before it
                cut for cut, later in pairwise(fulls) if later.time_ms >= start_ms and period[later] > period[cut] + 1
            ]
        else:  # the last older cut has the state at the start
            wanted += [cut for cut in catalog.cuts if cut.time_ms >= start_ms]
            wanted += [cut for cut in links if cut.time_ms < start_ms][-1:]
    kept: set[Cut] = set()
    while wanted:
        if (cut := wanted.pop()) not in kept:
            kept.add(cut)
            wanted += filter(None, [links.get(cut)])
    return kept

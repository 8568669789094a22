"""A table is repeated once if etcd's rate has changed by more than a quarter."""

from argparse import Namespace
from itertools import count

import pytest

from benchmarks.rig import steadiness


@pytest.mark.parametrize(
    ("rates", "tables", "last_line"),
    [
        ([1000, 1250], 1, "etcd's rate: 1,000/s before, 1,250/s after; steady"),
        ([1000, 1251, 1200], 2, "etcd's rate: 1,251/s before, 1,200/s after; steady"),
        ([1000, 700, 1000], 2, "etcd's rate: 700/s before, 1,000/s after; still unsteady"),
    ],
)
def test_unsteady_table_is_repeated_once(rates, tables, last_line, monkeypatch, capsys):
    """The result is that of the last table, and the last line says whether the machine was steady for it."""
    monkeypatch.setattr(steadiness, "measure_etcd_rate", iter(rates).__next__)
    assert steadiness.measure_steadily(count(1).__next__, Namespace(steady=True)) == tables
    assert capsys.readouterr().out.splitlines()[-1] == last_line

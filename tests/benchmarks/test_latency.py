"""The latency benchmark's command line."""

import pytest

from benchmarks.latency import parse_arguments


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--rates 200 0", "above 0"),
        ("--rounds 0", "above 0"),
        ("--round-trip-ms -1", "at least 0"),
        ("--before missing", "missing is not a copy"),
        ("--directories . . missing", "missing is not a writable directory"),
        ("", "root and /dev/fuse; or use --directories"),
    ],
)
def test_invalid_arguments_are_rejected_by_the_parser(words, message, tmp_path, monkeypatch, capsys):
    """A rate of 0 would otherwise measure one client at full speed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(SystemExit):
        parse_arguments(words.split())
    assert message in capsys.readouterr().err

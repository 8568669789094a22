"""What a starting node concludes from the crash traces of its earlier processes."""

from pathlib import Path
from unittest import mock

import pytest

from raftkv_server.node.corruption import bad_rows, failure_triage, scrubber
from raftkv_server.node.storage import snapshot_sender
from raftkv_server.process.datadir import Layout


@pytest.mark.parametrize(
    ("reader", "is_quarantined"),
    [
        (Path(scrubber.__file__).name, False),
        (Path(bad_rows.__file__).name, False),
        (Path(snapshot_sender.__file__).name, False),
        ("reads.py", True),
    ],
)
def test_two_storage_crashes_quarantine_the_store(tmp_path, reader, is_quarantined):
    data = Layout(tmp_path)
    data.crashes_file.parent.mkdir()
    frames = "".join(f'  File "{file}", line 1 in read\n' for file in ("/storage/store.py", f"/server/{reader}"))
    data.crashes_file.write_text(f"Fatal Python error: Bus error\n\n{frames}" * 2)
    with (
        mock.patch.object(failure_triage, "capabilities", return_value={"durable"}),
        mock.patch.object(failure_triage, "is_storage_durable", return_value=True),
        mock.patch.object(failure_triage.PluginErrorReporter, "of", return_value=mock.Mock(package="storage")),
        mock.patch.object(failure_triage.FailureTriage, "_quarantine_store") as quarantine,
    ):
        triage = failure_triage.FailureTriage(mock.Mock(), mock.Mock(), data, mock.Mock())
        triage.before_start()
    assert triage.scans_crash
    assert quarantine.called is is_quarantined

"""The check of the built site finds public names of the client that its reference lacks."""

import pytest

from tools.docs.client_reference import PAGE, missing_names, public_names


@pytest.mark.parametrize(
    "omitted", ["Client.range", "AsyncLock.fence", "Usage.bytes", "Held", "contrib.celery.Scheduler"]
)
def test_undocumented_client_api_name_is_reported(tmp_path, omitted):
    """Methods, inherited properties, fields, errors and integrations all count."""
    name = f"raftkv_client.{omitted}"
    (page := tmp_path / PAGE).parent.mkdir(parents=True)
    page.write_text("".join(f'<dt id="{each}">' for each in public_names() if each != name))
    (message,) = missing_names(tmp_path)
    assert f"lacks {name};" in message

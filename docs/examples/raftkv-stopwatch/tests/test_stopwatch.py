import falcon.testing
from raftkv_stopwatch import Settings, Stopwatch

from raftkv_testing.http_app import HttpApp


def test_a_read_has_its_duration() -> None:
    client = falcon.testing.TestClient(HttpApp(middleware=[Stopwatch(Settings(metric="store"))]))
    client.simulate_put("/v1/kv/colour", body="green")
    result = client.simulate_get("/v1/kv/colour")
    assert result.text == "green"
    assert result.headers["Server-Timing"].startswith("store;dur=")


def test_a_refused_request_has_its_duration() -> None:
    client = falcon.testing.TestClient(HttpApp(middleware=[Stopwatch(Settings())], access="names"))
    result = client.simulate_get("/v1/kv/colour")
    assert result.status_code == 401
    assert "Server-Timing" in result.headers

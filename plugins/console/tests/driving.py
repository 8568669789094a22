"""A browser tab as a person uses it, by roles and labels, and the store behind it."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from raftkv_testing.deployment import DEADLINE_S, Answer, Deployment

IN_A_BROWSER = [pytest.mark.install, pytest.mark.needs("chromium")]

UNNAMED = """() => [...document.querySelectorAll("a, button, input, textarea")]
    .filter((each) => !(each.ariaLabel || each.textContent.trim() || each.labels?.length))
    .map((each) => each.outerHTML)"""


def expect(subject: Any) -> Any:
    """Playwright's assertions, which wait. Environments without Playwright still collect these tests."""
    from playwright.sync_api import expect

    return expect(subject)


class Store:
    """A node with names."""

    def __init__(self, node: Deployment, admin_token: str) -> None:
        self.node = node
        self.url = f"http://127.0.0.1:{node.port}"
        self.tokens = {"ops": admin_token}

    def ask(self, method: str, path: str, body: bytes | None = None, name: str = "ops", **headers: str) -> Answer:
        fields = {"Authorization": f"Bearer {self.tokens[name]}"}
        fields |= {field.replace("_", "-"): value for field, value in headers.items()}
        port = self.node.management_port if path.startswith(("/v1/names", "/v1/compact")) else None
        return self.node.request(method, path, body, fields, port=port)

    def add_name(self, name: str, **rights: Any) -> None:
        added = self.ask("POST", f"/v1/names/{name}", json.dumps(rights).encode(), Content_Type="application/json")
        self.tokens[name] = added.json()["token"]

    def put(self, key: str | bytes, value: str | bytes, name: str = "deploy", **headers: str) -> int:
        """Return the revision."""
        body = value.encode() if isinstance(value, str) else value
        answer = self.ask("PUT", f"/v1/kv/{quote(key, safe='')}", body, name, **headers)
        assert answer.status == 204, answer
        return int(answer.headers["raftkv-revision"])

    def put_many(self, keys: list[str], value: str = "") -> None:
        lines = "".join(json.dumps({"key": key, "value": value}) + "\n" for key in keys)
        assert self.ask("POST", "/v1/import", lines.encode(), Content_Type="application/x-ndjson").status == 200

    def get(self, key: str | bytes) -> bytes | None:
        answer = self.ask("GET", f"/v1/kv/{quote(key, safe='')}")
        assert answer.status in (200, 404), answer
        return answer.body if answer.status == 200 else None


class Tab:
    """One tab with the console."""

    def __init__(self, page: Any, url: str, pictures: Path) -> None:
        self.page, self.url, self._pictures = page, url, pictures
        self.main = page.get_by_role("main")
        self.faults: list[str] = []
        self.requests: list[str] = []
        page.set_default_timeout(DEADLINE_S * 1_000)
        page.on("pageerror", lambda error: self.faults.append(f"{error}: {error.stack}"))
        page.on("console", self._on_message)
        page.on("request", self._on_request)
        page.goto(url)

    def _on_message(self, message: Any) -> None:
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.faults.append(message.text)

    def _on_request(self, request: Any) -> None:
        self.requests.append(request.url)
        if not request.url.removeprefix("blob:").startswith(self.url + "/"):
            self.faults.append(f"asked {request.url}")

    def sign_in(self, token: str) -> Tab:
        self.field("Token").fill(token)
        self.page.keyboard.press("Enter")
        expect(self.page.get_by_role("button", name="Sign out")).to_be_visible()
        return self

    def go(self, view: str) -> None:
        self.page.goto(f"{self.url}/console/#/{view}")

    def press(self, name: str) -> None:
        """Press a button: the one of the open question, if there is one."""
        self.page.get_by_role("button", name=name, exact=True).last.click()

    def follow(self, name: str) -> None:
        self.main.get_by_role("link", name=name, exact=True).first.click()

    def field(self, label: str) -> Any:
        return self.page.get_by_label(label, exact=True).and_(self.page.locator("input, textarea"))

    def row(self, text: str) -> Any:
        return self.main.get_by_role("row").filter(has_text=text)

    def shows(self, *texts: str) -> None:
        for text in texts:
            expect(self.main).to_contain_text(text)

    def on_a_phone(self) -> None:
        self.page.set_viewport_size({"width": 390, "height": 720})

    def clipboard(self) -> str:
        expect(self.page.locator("#toast")).to_have_text("Copied.")
        return str(self.page.evaluate("navigator.clipboard.readText()"))

    def inspect(self, name: str) -> None:
        """Check that every control has a name, and that a phone needs no scrolling sideways. With CONSOLE_PICTURES,
        save the view for a desk and a phone, light and dark."""
        assert self.page.evaluate(UNNAMED) == []
        for width, height in ((390, 844), (1440, 900)):
            self.page.set_viewport_size({"width": width, "height": height})
            for scheme in ("dark", "light") if "CONSOLE_PICTURES" in os.environ else ():
                self.page.emulate_media(color_scheme=scheme)
                self.page.screenshot(path=self._pictures / f"{name}-{width}-{scheme}.png")
            assert self.page.evaluate("document.documentElement.scrollWidth") <= width, name

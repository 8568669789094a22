"""Build the documentation as a site: run `make docs`, then open site/index.html in a browser.

Sphinx treats every warning as an error, so a broken link or anchor fails the build. The site must work on a machine
without a network, so no page may load anything from elsewhere. Every public name of the client must have an entry.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

__all__ = ["build", "outside_fetches"]

ROOT = Path(__file__).resolve().parents[2]
SITE = ROOT / "site"

_LOADS = {
    "audio": ("src",),
    "embed": ("src",),
    "iframe": ("src",),
    "image": ("href", "xlink:href"),
    "img": ("src", "srcset"),
    "input": ("src",),
    "link": ("href",),
    "object": ("data",),
    "script": ("src",),
    "source": ("src", "srcset"),
    "track": ("src",),
    "use": ("href", "xlink:href"),
    "video": ("src", "poster"),
}
"""Elements and attributes that make a browser load a file."""

_STYLE = re.compile(r"url\(\s*[\"']?(?P<url>[^)\"']+)|@import\s+[\"'](?P<imported>[^\"']+)")


def build(target: Path) -> bool:
    """Build the site; return whether there were no errors."""
    if target.exists():
        shutil.rmtree(target)
    command = [sys.executable, "-m", "sphinx", "-b", "html", "-c", "docs", "-W", "--keep-going", "-n", "-q"]
    doctrees = ["-d", str(target / ".doctrees")]
    status = subprocess.run([*command, *doctrees, ".", str(target)], cwd=ROOT, check=False).returncode  # noqa: S603
    shutil.rmtree(target / ".doctrees", ignore_errors=True)
    return status == 0


def outside_fetches(site: Path) -> Iterator[str]:
    """Yield a message for each file that pages and styles load from other sites, or that is missing."""
    for page in sorted(site.rglob("*.html")):
        for url in _Loads.of(page.read_text("utf-8")):
            yield from _fault(site, page, url)
    for style in sorted(site.rglob("*.css")):
        for url in _style_urls(style.read_text("utf-8")):
            yield from _fault(site, style, url)


def _fault(site: Path, file: Path, url: str) -> Iterator[str]:
    name = file.relative_to(site)
    parts = urlsplit(url)
    if parts.scheme == "data":
        return
    if parts.scheme or parts.netloc or parts.path.startswith("/"):
        yield f"{name} loads {url}, which is outside this site"
    elif parts.path and not (file.parent / unquote(parts.path)).exists():
        yield f"{name} loads {url}, which does not exist"


def _style_urls(text: str) -> Iterator[str]:
    for match in _STYLE.finditer(text):
        yield match["url"] or match["imported"]


class _Loads(HTMLParser):
    """Collects the URLs that a page loads."""

    def __init__(self) -> None:
        super().__init__()
        self.urls: list[str] = []
        self._in_style = False

    @classmethod
    def of(cls, text: str) -> list[str]:
        parser = cls()
        parser.feed(text)
        return parser.urls

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._in_style = tag == "style"
        for name, value in attrs:
            if name == "style":
                self.urls += _style_urls(value or "")
            elif name in _LOADS.get(tag, ()) and value:
                self.urls += [each.split()[0] for each in value.split(",")] if name == "srcset" else [value]

    def handle_data(self, data: str) -> None:
        if self._in_style:
            self.urls += _style_urls(data)


def main() -> int:
    built = build(SITE)
    faults = [*outside_fetches(SITE)]
    print(
        "\n".join(
            [*faults, f"{SITE.relative_to(ROOT)}/index.html: {'built' if built and not faults else 'has errors'}"]
        )
    )
    return int(not built or bool(faults))


if __name__ == "__main__":
    sys.exit(main())

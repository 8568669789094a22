"""The check of the built site finds resources that are external or missing."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.docs.site import outside_fetches

GOOD = """<html><head><title>A page</title><link rel="stylesheet" href="../style.css?v=1">
<script>let url = "https://example.com/not-loaded"</script></head>
<body><a href="https://example.com/">elsewhere</a><img src="data:image/png;base64,AA=="><img src="../one%20two.png">
</body></html>
"""


def faults(tmp_path: Path, page: str, style: str = "") -> list[str]:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "page.html").write_text(page)
    (tmp_path / "style.css").write_text(style)
    (tmp_path / "one two.png").touch()
    return list(outside_fetches(tmp_path))


def test_page_with_only_local_resources_passes(tmp_path: Path) -> None:
    """A plain link loads nothing, and inline or local resources are fine."""
    assert faults(tmp_path, GOOD, "a { background: url(data:image/svg+xml;x) } b { src: url('one two.png') }") == []


@pytest.mark.parametrize(
    ("page", "fault"),
    [
        ('<script src="https://cdn.example.com/a.js"></script>', "https://cdn.example.com/a.js, which is outside"),
        ('<link rel="preconnect" href="//fonts.example.com">', "//fonts.example.com, which is outside"),
        ('<img src="/logo.png">', "/logo.png, which is outside"),
        ('<img srcset="../one%20two.png 1x, http://a.b/c.png 2x">', "http://a.b/c.png, which is outside"),
        ('<img src="gone.png">', "gone.png, which does not exist"),
        ("<style>@import 'https://a.b/c.css';</style>", "https://a.b/c.css, which is outside"),
        ('<p style="background: url(http://a.b/c.png)">', "http://a.b/c.png, which is outside"),
        ('<svg><use href="http://a.b/c.svg#d"></use></svg>', "http://a.b/c.svg#d, which is outside"),
    ],
)
def test_external_resource_is_reported(tmp_path: Path, page: str, fault: str) -> None:
    """This covers scripts, styles, images and fonts, however a page loads them."""
    (found,) = faults(tmp_path, page)
    assert found.startswith("docs/page.html loads ")
    assert fault in found


def test_external_resource_in_a_stylesheet_is_reported(tmp_path: Path) -> None:
    """Styles can load fonts, so they are checked too."""
    style = "@font-face { src: url(https://a.b/c.woff2) }"
    assert faults(tmp_path, "", style) == ["style.css loads https://a.b/c.woff2, which is outside this site"]

"""Generate the Helm chart's derived files, and package the chart without Helm."""

from __future__ import annotations

import gzip
import io
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path

from raftkv_core import __version__

__all__ = ["CHART", "generated_files", "package"]

CHART = "charts/raftkv"
_SERIES = re.compile(r"\b(raftkv_\w+|up)(?:\{(.*?)\})?(?=[ )\[\n])")


def generated_files(root: Path) -> Iterator[tuple[str, str]]:
    """Yield the path and content of each generated file of the chart."""
    about = (root / CHART / "Chart.yaml").read_text("utf-8")
    yield f"{CHART}/Chart.yaml", re.sub(r'(?m)^((?:version|appVersion): "?)[^"\n]+', rf"\g<1>{__version__}", about)
    rules = (root / "config/prometheus-rules.yml").read_text("utf-8")
    rules = re.sub(r"(?m)^ *#.*\n", "", rules)
    rules = re.sub(
        r"(?s)expr:.*?(?=\n +\w+: )", lambda expression: _SERIES.sub(_of_job, expression[0] + "\n")[:-1], rules
    )
    title = "# Generated from config/prometheus-rules.yml, for the series of one cluster.\n"
    yield f"{CHART}/files/alerts.yml", title + rules


def _of_job(series: re.Match[str]) -> str:
    others = [] if series[1] == "up" or not series[2] else [series[2]]
    return series[1] + "{" + ", ".join(['job="RAFTKV_JOB"', *others]) + "}"


def package(root: Path, into: Path) -> Path:
    """Write the archive that `helm install` takes. Equal sources give equal bytes."""
    archive = into / f"raftkv-{__version__}.tgz"
    with gzip.GzipFile(archive, "wb", mtime=0) as packed, tarfile.open(fileobj=packed, mode="w") as tar:
        for path in sorted(each for each in (root / CHART).rglob("*") if each.is_file()):
            entry = tarfile.TarInfo(f"raftkv/{path.relative_to(root / CHART).as_posix()}")
            entry.size = path.stat().st_size
            tar.addfile(entry, io.BytesIO(path.read_bytes()))
    return archive

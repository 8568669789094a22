"""The manual's command that copies RaftKV's changes back into etcd."""

import re
from pathlib import Path

_PAGE = (Path(__file__).parents[2] / "docs/use/from-etcd.md").read_text("utf-8")
(MIRROR,) = re.findall(r"(?m)^\$ (.*make-mirror.*)", _PAGE.replace("\\\n", ""))

"""The design page and the README describe the code as it is."""

from __future__ import annotations

import json
import re

from tools.go.programs import ROOT

DESIGN = (ROOT / "docs/design.md").read_text("utf-8")


def functions_by_step() -> list[list[tuple[str, str]]]:
    """Return the qualified name and the file of each function that a step of a write links to."""
    section = DESIGN.split("## The path of a write")[1].split("\n## ")[0]
    steps = re.split(r"(?m)^\d\. ", section)[1:]
    return [re.findall(r"\[`([\w.]+)`\]\(\.\./([^)]+)\)", step) for step in steps]


def test_first_four_steps_name_functions_that_a_put_calls() -> None:
    """The budget records the calls of a real put, up to its response."""
    called = json.loads((ROOT / "benchmarks/budget.json").read_text("utf-8"))["solo http put"]["functions"]
    steps = functions_by_step()
    assert len(steps) == 5
    for step in steps[:4]:
        assert step
        for name, path in step:
            module = re.sub(r"^plugins/\w+/", "", path).removesuffix(".py").replace("/", ".")
            assert f"{module}:{name}" in called


def test_last_step_names_a_method_that_exists() -> None:
    """The storage commit follows the response, so the budget lacks it."""
    [(name, path)] = functions_by_step()[-1]
    class_name, method = name.split(".")
    source = (ROOT / path).read_text("utf-8")
    assert f"def {method}(" in source.partition(f"class {class_name}")[2]


def test_readme_has_the_diagram_of_the_design() -> None:
    """Its copy stays current."""
    diagram = re.search(r"```text\n.*?```", DESIGN, re.DOTALL)
    assert diagram[0] in (ROOT / "README.md").read_text("utf-8")

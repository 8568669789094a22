# Optional: `make dev`, then `.venv/bin/pre-commit install`. The hooks are the project's own tools as `make dev`
# installs them, so that nothing else is fetched and a commit is judged as `make check` judges it.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: mypy
        name: mypy --strict
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: docs
        name: links and examples of the documentation
        entry: .venv/bin/python -m tools.docs.check
        language: system
        types: [markdown]
        pass_filenames: false

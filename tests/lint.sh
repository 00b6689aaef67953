#!/usr/bin/env bash
# Runs ruff, mypy and import-linter from .venv, which tests/run.sh creates. All run, even if one fails.
set -u
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1
status=0
.venv/bin/ruff check . || status=1
.venv/bin/ruff format --check . || status=1
.venv/bin/mypy || status=1
.venv/bin/lint-imports || status=1
exit "$status"

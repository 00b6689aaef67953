# Runs the gate for each change, and the other jobs every night or on request.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    uses: ./.github/workflows/tier.yaml
    with:
      option: --gate

  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/tier.yaml
    with:
      option: --full

  sweep:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/tier.yaml
    with:
      option: --sweep
      arguments: "60"

  newest-python:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/tier.yaml
    with:
      option: --gate
      newest-python: true

  coverage:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/tier.yaml
    with:
      option: --coverage

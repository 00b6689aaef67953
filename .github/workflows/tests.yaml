# Runs the linters and the default tier of the tests.
name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  default-tier:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: debian:12
      # The tests mount file systems and create namespaces. An init process reaps their daemons.
      options: --privileged --init
    steps:
      - name: Install Git and Python
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git procps python3
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the upgrade tests unpack earlier releases
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - run: tests/run.sh

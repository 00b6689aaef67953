# Runs tests/run.sh once, for the other workflows. The runner sets CI, so an unlisted skip fails the run.
name: Tier

on:
  workflow_call:
    inputs:
      option:
        description: The option of tests/run.sh, such as --gate
        type: string
        required: true
      arguments:
        description: Further arguments, separated by spaces
        type: string
        default: ""
      newest-python:
        description: Use the newest Python of conda-forge instead of that in .python-version
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.option == '--slow' && 360 || 150 }}
    env:
      OPTION: ${{ inputs.option }}
      ARGUMENTS: ${{ inputs.arguments }}
    container:
      image: debian:12
      # The tests mount file systems and create namespaces. An init process reaps their daemons.
      options: --privileged --init
    steps:
      - name: Install Git
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends bzip2 ca-certificates git procps
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the upgrade tests unpack earlier releases
          persist-credentials: false
      # tests/run.sh installs some programs of tests/tiers/programs.txt from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python
        env:
          RELATION: ${{ inputs.newest-python && '>=' || '=' }}
        run: |
          micromamba create -q -y -p /opt/python -c conda-forge "python$RELATION$(cat .python-version)"
          /opt/python/bin/python --version
          echo DFS_PYTHON=/opt/python/bin/python >> "$GITHUB_ENV"
      - name: Run the tests
        shell: bash
        run: |
          read -ra arguments <<<"$ARGUMENTS"
          tests/run.sh "$OPTION" "${arguments[@]}"
      - uses: actions/upload-artifact@v5
        if: ${{ !cancelled() && inputs.option == '--coverage' }}
        with:
          name: coverage
          path: .pytest_cache/coverage/html
          include-hidden-files: true
          if-no-files-found: error

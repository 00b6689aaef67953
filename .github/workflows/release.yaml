# Builds the files of a release and attaches them to the workflow run. It pushes nothing to a registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash  # naming the shell turns on pipefail

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: azure/setup-helm@v4

      - name: Check the tag
        run: |
          version=$(python3 -c 'import runpy; print(runpy.run_path("dfs/version.py")["VERSION"])')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but dfs/version.py has $version. Change the version, or tag v$version."
            exit 1
          fi
          if ! grep -qxF "version: $version" deploy/k8s/chart/Chart.yaml; then
            echo "::error::The chart has another version. Set it to $version in deploy/k8s/chart/Chart.yaml."
            exit 1
          fi
          echo "VERSION=$version" >> "$GITHUB_ENV"

      - name: Build the wheel
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          PATH=$RUNNER_TEMP/venv/bin:$PATH
          pip install -c requirements.lock build hatchling
          python -m build --no-isolation
          pip install -c requirements.lock dist/*.whl
          dfs --version | grep -xF "dfs $VERSION (commit ${GITHUB_SHA:0:12})"

      - name: Build the chart
        run: |
          helm lint deploy/k8s/chart
          helm package deploy/k8s/chart --destination dist

      - name: Build the image
        # The manifests and the chart name the image without the patch number.
        run: |
          docker build -f deploy/docker/Dockerfile -t "dfs:$VERSION" -t "dfs:${VERSION%.*}" .
          docker run --rm "dfs:$VERSION" dfs --version | grep -xF "dfs $VERSION (commit ${GITHUB_SHA:0:12})"
          docker save "dfs:$VERSION" "dfs:${VERSION%.*}" | gzip > "dist/dfs-$VERSION-image-amd64.tar.gz"

      - name: Write the checksums
        run: cd dist && sha256sum dfs-* > SHA256SUMS

      - uses: actions/upload-artifact@v5
        with:
          name: dfs-${{ github.ref_name }}
          path: dist
          if-no-files-found: error

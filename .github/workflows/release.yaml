# Tests a release, builds its files, attaches them to the workflow run, and publishes the image and the chart.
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
          python-version-file: .python-version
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

      - uses: actions/upload-artifact@v5
        with:
          name: part-files
          path: dist
          if-no-files-found: error

  image:
    needs: build
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Build the image
        # The manifests and the chart name the image without the patch number.
        run: |
          version=${GITHUB_REF_NAME#v}
          docker build --platform "linux/$ARCH" -f deploy/docker/Dockerfile -t "dfs:$version" -t "dfs:${version%.*}" .
          docker run --rm "dfs:$version" dfs --version | grep -xF "dfs $version (commit ${GITHUB_SHA:0:12})"
          mkdir dist
          docker save "dfs:$version" "dfs:${version%.*}" | gzip > "dist/dfs-$version-image-$ARCH.tar.gz"

      - uses: actions/upload-artifact@v5
        with:
          name: part-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  slow:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        shard: [1/8, 2/8, 3/8, 4/8, 5/8, 6/8, 7/8, 8/8]
    uses: ./.github/workflows/tier.yaml
    with:
      option: --slow
      arguments: --shard ${{ matrix.shard }}

  sweep:
    needs: build
    uses: ./.github/workflows/tier.yaml
    with:
      option: --sweep
      arguments: "60"

  newest-python:
    needs: build
    uses: ./.github/workflows/tier.yaml
    with:
      option: --gate
      newest-python: true

  publish:
    needs: [image, slow, sweep, newest-python]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      packages: write
    steps:
      - uses: azure/setup-helm@v4
      - uses: actions/download-artifact@v6
        with:
          pattern: part-*
          path: dist
          merge-multiple: true

      - name: Write the checksums
        run: cd dist && sha256sum dfs-* > SHA256SUMS

      - uses: actions/upload-artifact@v5
        with:
          name: dfs-${{ github.ref_name }}
          path: dist
          if-no-files-found: error

      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"

      - name: Publish the image
        run: |
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/dfs
          for arch in amd64 arm64; do
            docker load --input "dist/dfs-$version-image-$arch.tar.gz"
            docker tag "dfs:$version" "$image:$version-$arch"
            docker push "$image:$version-$arch"
          done
          docker buildx imagetools create -t "$image:$version" -t "$image:${version%.*}" "$image:$version-"{amd64,arm64}

      - name: Publish the chart
        # This copy of the chart names the published image.
        run: |
          version=${GITHUB_REF_NAME#v}
          registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}
          tar -xzf "dist/dfs-$version.tgz"
          sed -i "s|^image: .*|image: $registry/dfs:$version|" dfs/values.yaml dfs/defaults.yaml
          helm package dfs
          helm push "dfs-$version.tgz" "oci://$registry/charts"

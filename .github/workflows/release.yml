# Builds and smoke-tests the packages for both architectures. For a tag `vVERSION`, it also pushes the image and the chart
# to this repository's registry, and attaches the packages to a draft release.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Compare the tag and the chart with the version
        id: version
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
        run: |
          version=$(.github/scripts/version.sh "$TAG")
          echo "version=$version" >>"$GITHUB_OUTPUT"

  package:
    name: package (${{ matrix.architecture }})
    needs: version
    runs-on: ubuntu-24.04
    # The Dockerfile's build image. Its glibc is the oldest that the packages run on, and the cross build needs Debian.
    container: rust:1.100-bookworm
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        architecture: [x86_64, aarch64]
    defaults:
      run:
        shell: bash
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Install the tools
        run: |
          # The checkout belongs to another user, and the build asks git for the commit.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends binutils ca-certificates dpkg-dev openssh-client

      - name: Package for x86_64
        if: matrix.architecture == 'x86_64'
        run: cargo xtask package

      - name: Package for aarch64
        if: matrix.architecture == 'aarch64'
        run: |
          rustup target add aarch64-unknown-linux-gnu
          cargo xtask package --target aarch64-unknown-linux-gnu

      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.architecture }}
          path: target/packages/
          if-no-files-found: error

  smoke-test:
    name: smoke test (${{ matrix.architecture }})
    needs: [version, package]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        include:
          - {architecture: x86_64, runner: ubuntu-24.04}
          - {architecture: aarch64, runner: ubuntu-24.04-arm}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v8
        with:
          name: packages-${{ matrix.architecture }}
          path: packages

      - name: Mount a filesystem with each package
        env:
          VERSION: ${{ needs.version.outputs.version }}
        run: |
          sudo apt-get update
          sudo .github/scripts/smoke-test.sh packages "$VERSION"

  push:
    if: github.ref_type == 'tag'
    needs: [version, smoke-test]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    env:
      REGISTRY: ghcr.io
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
          path: packages

      - name: Log in
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"

      - name: Push the image and the chart
        env:
          VERSION: ${{ needs.version.outputs.version }}
        run: .github/scripts/push.sh packages "$VERSION" "$REGISTRY/$GITHUB_REPOSITORY"

  draft:
    if: github.ref_type == 'tag'
    needs: push
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true

      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum polyfs* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "PolyFS ${GITHUB_REF_NAME#v}" \
            --notes "See CHANGELOG.md." polyfs* SHA256SUMS

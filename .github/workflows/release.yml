# Builds the packages for both architectures. For a tag `vVERSION`, it also attaches them to a draft release.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    name: package (${{ matrix.architecture }})
    runs-on: ubuntu-24.04
    # The Dockerfile's build image. Its glibc is the oldest that the packages run on, and the cross build needs Debian.
    container: rust:1.95-bookworm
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
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Install the tools
        run: |
          # The checkout belongs to another user, and the build asks git for the commit.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends binutils ca-certificates dpkg-dev openssh-client

      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: |
          id=$(cargo pkgid --package polyfs-cli)
          if [ "$GITHUB_REF_NAME" != "v${id##*[@#]}" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has version ${id##*[@#]}" >&2
            exit 1
          fi

      - name: Package for x86_64
        if: matrix.architecture == 'x86_64'
        run: cargo xtask package

      - name: Package for aarch64
        if: matrix.architecture == 'aarch64'
        run: |
          rustup target add aarch64-unknown-linux-gnu
          cargo xtask package --target aarch64-unknown-linux-gnu

      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.architecture }}
          path: target/packages/
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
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

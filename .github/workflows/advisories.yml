# Checks Cargo.lock against the RustSec advisories. It also runs weekly, because advisories appear without a commit.
name: advisories

on:
  push:
    branches: ["**"]
    paths: [Cargo.lock, deny.toml]
  pull_request:
    paths: [Cargo.lock, deny.toml]
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Install cargo-deny
        # The version in harness/tooling/src/install.rs.
        run: cargo install --locked cargo-deny@0.19.0

      - name: Check the advisories
        run: cargo deny --workspace --locked check advisories

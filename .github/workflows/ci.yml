name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # The checks need Debian, and privileges to create network namespaces.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make check
      - if: failure()
        uses: actions/upload-artifact@v4
        with: { name: test-results, path: artifacts }

  release:
    # The binaries need a glibc at least as new as the one they are built with.
    runs-on: ubuntu-22.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - uses: actions/setup-go@v6
        with: { go-version-file: go.mod }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: |
          sudo apt-get update
          sudo apt-get install -y libibverbs-dev librdmacm-dev python3-venv
      - run: make release image
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            artifacts/release/*.deb
            artifacts/release/*.tar.gz
            artifacts/release/*.whl
            artifacts/release/SHA256SUMS

  publish:
    if: github.ref_type == 'tag'
    needs: [check, release]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with: { name: release, path: release }
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md release/*
        env:
          GH_TOKEN: ${{ github.token }}

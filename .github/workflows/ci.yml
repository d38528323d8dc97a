name: CI

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      target: { type: string, default: check }

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ inputs.target }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ inputs.target && 240 || 45 }}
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
      - run: make ${{ inputs.target || 'check' }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with: { name: "results-${{ inputs.target || 'check' }}", path: artifacts }

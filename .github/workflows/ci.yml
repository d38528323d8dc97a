name: CI

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      # The arguments of .ci/run. Without any, it runs the steps for every change.
      steps: { type: string, default: "" }
      timeout-minutes: { type: number, default: 60 }

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ inputs.steps }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ inputs.timeout-minutes || 45 }}
    # The checks need Debian, and privileges to create network namespaces and memory cgroups.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0 }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ inputs.steps }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with: { name: "results-${{ inputs.steps || 'check' }}", path: artifacts }

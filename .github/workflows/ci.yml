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
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with: { fetch-depth: 0 }
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ inputs.steps }}
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: { name: "results-${{ inputs.steps || 'check' }}", path: artifacts }

# Runs what is too slow for every change, or can fail without one.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - id: list
        shell: bash
        run: .ci/run --list | jq --raw-input --null-input --raw-output '"steps=\([inputs])"' >>"$GITHUB_OUTPUT"

  full:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    uses: ./.github/workflows/ci.yml
    with:
      steps: ${{ matrix.step }}

  scheduled:
    strategy:
      fail-fast: false
      matrix:
        steps: [model replay, jepsen, jobsim, vulncheck]
    uses: ./.github/workflows/ci.yml
    with:
      steps: ${{ matrix.steps }}
      timeout-minutes: 150

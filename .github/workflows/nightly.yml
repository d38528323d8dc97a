# Runs what is too slow for every change, or can fail without one.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        target: [check-full, check-jepsen, vulncheck]
    uses: ./.github/workflows/ci.yml
    with:
      target: ${{ matrix.target }}

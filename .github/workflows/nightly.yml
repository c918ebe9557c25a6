# Runs the long tests each night. This workflow has not run yet; only actionlint has checked it.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        # All parts that `cargo xtask verify --help` lists.
        part:
          - chaos
          - gray-failures
          - clients
          - installation
          - scenarios
          - soak
          - crates
          - simulator
          - turmoil
          - properties
          - fuzz
          - upgrade
          - self-test
          - mutants
          - features
          - advisories
    uses: ./.github/workflows/debian.yml
    with:
      command: cargo xtask verify --full ${{ matrix.part }}
      timeout-minutes: 300

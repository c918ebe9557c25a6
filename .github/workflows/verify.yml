# Verifies each change. This workflow has not run yet; only actionlint has checked it.
name: Verify

on: [push, pull_request]

permissions:
  contents: read

concurrency:
  group: verify-${{ github.ref }}
  cancel-in-progress: true

jobs:
  verify:
    uses: ./.github/workflows/debian.yml
    with:
      command: .ci/run
      timeout-minutes: 120

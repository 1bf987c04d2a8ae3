name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    uses: ./.github/workflows/run.yml

  commits:
    name: Each commit compiles
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: rustup default 1.100
      - run: .ci/check-commits "origin/$GITHUB_BASE_REF..$HEAD"
        env:
          HEAD: ${{ github.event.pull_request.head.sha }}

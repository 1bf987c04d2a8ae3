# Runs steps of `.ci/run` for the other workflows.
name: Run

on:
  workflow_call:
    inputs:
      steps:
        description: Steps of tests/run, separated by spaces. Empty for `all`.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      # The tests expect the package versions of Debian 12.
      image: rust:1.100-bookworm
      # They create namespaces and mounts, need an init that reaps orphans, and keep the memory of
      # user-mode Linux in /dev/shm.
      options: --privileged --init --tmpfs /dev/shm:exec,size=4g
      # Container storage and NFS exports do not work on the container's overlay file system.
      volumes:
        - /tmp
        - /var/tmp
        - /var/lib/containers
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build an older commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          deploy/install-missing sudo systemd
          rustup component add clippy rustfmt
          cargo install --locked cargo-nextest --version 0.9.143
      - name: Run the checks and tests
        shell: bash
        env:
          STEPS: ${{ inputs.steps }}
        run: |
          read -ra steps <<<"$STEPS"
          .ci/run "${steps[@]}"

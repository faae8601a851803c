name: Check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # Together, these jobs run the same commands as `.ci/run`.
    strategy:
      fail-fast: false
      matrix:
        part: [test, lint, rustdoc, versions, backends, operations, models, chaos, peers, tools, rust, python, node, java, go, site]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        if: contains(fromJSON('["go", "peers"]'), matrix.part)
        with:
          go-version: "1.26"
          cache-dependency-path: lockd/client/go/tests/go.sum
      - uses: actions/setup-node@v5
        if: contains(fromJSON('["node", "tools"]'), matrix.part)
        with:
          node-version: "20"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: ./.github/actions/prepare
        with:
          cache-key: ${{ matrix.part }}
      # The other parts must pass under Ubuntu's restrictions.
      - name: Allow user namespaces and attaching strace
        if: contains(fromJSON('["chaos", "tools", "go"]'), matrix.part)
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 kernel.yama.ptrace_scope=0
      - run: cargo xtask ${{ matrix.part }}

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - run: cargo check --locked

  # Not a part of `.ci/run`: this job downloads the RustSec database, so it can fail without a change.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.95
      - run: cargo install cargo-deny --version 0.19.0 --locked
      - run: cargo deny check advisories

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
        part: [test, lint, rustdoc, versions, backends, operations, models, floods, chaos, peers, tools, rust, python, node, java, go, site]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        if: contains(fromJSON('["go", "peers"]'), matrix.part)
        with:
          go-version: "1.27"
          cache-dependency-path: lockd/client/go/tests/go.sum
      - uses: actions/setup-node@v5
        if: contains(fromJSON('["node", "tools"]'), matrix.part)
        with:
          node-version: "26"
      - uses: actions/setup-java@v5
        if: matrix.part == 'java'
        with:
          distribution: temurin
          java-version: "25"
      - uses: stCarolas/setup-maven@v5
        if: matrix.part == 'java'
        with:
          maven-version: 3.10.3
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: ./.github/actions/prepare
        with:
          cache-key: ${{ matrix.part }}
      # The other parts must pass under Ubuntu's restrictions.
      - name: Allow user namespaces and attaching strace
        if: contains(fromJSON('["chaos", "tools", "go"]'), matrix.part)
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 kernel.yama.ptrace_scope=0
      - run: cargo xtask ${{ matrix.part }}

  # Not a part of `.ci/run`: this job downloads the RustSec database, so it can fail without a change.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.100
      - run: cargo install cargo-deny --version 0.19.0 --locked
      - run: cargo deny check advisories

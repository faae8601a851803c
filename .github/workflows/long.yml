name: Long tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    # This is the maximum of a hosted runner.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests of upgrades build the earlier releases.
          fetch-depth: 0
      - name: Make room for the builds of all releases
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: lockd/client/go/tests/go.sum
      - uses: actions/setup-node@v5
        with:
          node-version: "26"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v2
      - uses: ./.github/actions/prepare
      # Some ignored tests need root, such as those with cron and with three hosts.
      - name: Run all tests as root
        run: |
          sudo git config --system --add safe.directory '*'
          sudo env "PATH=$PATH" "RUSTUP_HOME=$(rustup show home)" cargo xtask test --long

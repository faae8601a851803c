name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    # The packages need the C library of the system that builds them, or a newer one.
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: "20"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "17"
      - run: rustup default 1.95
      - run: cargo xtask dist --test
      - uses: actions/upload-artifact@v4
        with:
          name: lockd-${{ github.ref_name }}
          path: target/dist/packages
          if-no-files-found: error

name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    container:
      # The packages need the C library of the system that builds them, or a newer one.
      image: rust:1.100-bookworm
      # The test of the static program creates namespaces.
      options: --privileged
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      # The checkout belongs to the runner's account, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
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
      - run: cargo xtask dist --test
      - uses: actions/upload-artifact@v4
        with:
          name: lockd-${{ github.ref_name }}
          path: target/dist/packages
          if-no-files-found: error

  # A job of its own, so that no build script runs with the right to write.
  release:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v4
        with:
          name: lockd-${{ github.ref_name }}
          path: packages
      - name: Check that the packages and the changelog have the tag's version
        run: |
          version=${GITHUB_REF_NAME#v}
          ls packages/lockd_"$version"_*.deb
          awk -v version="$version" '/^## / { on = $2 == version; next } on' CHANGELOG.md >notes.md
          test -s notes.md
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md packages/*
        env:
          GH_TOKEN: ${{ github.token }}

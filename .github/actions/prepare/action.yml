name: Prepare the runner
description: Gives a disposable Ubuntu runner the settings that xtask never changes by itself.

inputs:
  cache-key:
    description: Separates the compiled dependencies of the jobs of one matrix.
    default: ""

runs:
  using: composite
  steps:
    # The check denies warnings, and each Rust release adds some.
    - name: Install Rust
      shell: bash
      run: rustup toolchain install 1.100 --component clippy,rustfmt && rustup default 1.100
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache-key }}
    - name: Remove the runner's MySQL, which conflicts with MariaDB
      shell: bash
      run: |
        sudo apt-get update
        sudo DEBIAN_FRONTEND=noninteractive apt-get purge -y '^mysql-server.*' '^mysql-client.*'
        sudo rm -rf /var/lib/mysql
    # Ubuntu's package of the keyring can be older than the keys of these releases.
    - name: Trust Debian's archive, from which xtask unpacks other database versions and mdBook
      shell: bash
      run: |
        keyring=/usr/share/keyrings/debian-archive-keyring.gpg
        docker run --rm debian:13 cat "$keyring" |
          sudo tee "$keyring" /etc/apt/trusted.gpg.d/debian.gpg >/dev/null

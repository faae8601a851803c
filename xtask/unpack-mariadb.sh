#!/bin/sh
# Unpacks the distribution's MariaDB into a new directory, for the tests on a machine with MySQL,
# whose packages conflict with MariaDB's. Installs nothing, and does not need root.
set -eu
umask 022
mkdir "${1:?give a new directory}"
cd "$1"
root=$PWD
trap 'rm -r "$root"; echo "Unpacking failed: run apt-get update as root, and retry" >&2' EXIT

# The simulation lists the libraries that this machine lacks.
own="mariadb-server mariadb-server-core mariadb-client mariadb-client-core"
plan=$(echo "$own" | xargs apt-get --simulate install --reinstall --no-install-recommends)
echo "$plan" | awk '$1 == "Inst" { print $2 }' | xargs apt-get download
for package in ./*.deb; do
  dpkg -x "$package" files
  rm "$package"
done

# Writes a script that starts a program with its libraries. Further options come last, because
# `--no-defaults` must be the first.
wrap() {
  cat >"bin/${1#*/}" <<EOF
#!/bin/sh
usr=\$(dirname "\$0")/../files/usr
for libraries in "\$usr"/lib/*-linux-* "\$usr"/../lib/*-linux-*; do
  export LD_LIBRARY_PATH="\$libraries\${LD_LIBRARY_PATH:+:\$LD_LIBRARY_PATH}"
done
exec "\$usr/$1" "\$@" ${2:+$2=\"\$usr\"}
EOF
  chmod +x "bin/${1#*/}"
}

mkdir bin
wrap sbin/mariadbd --basedir
wrap bin/mariadb-install-db --basedir
wrap bin/mariadb
wrap bin/mariadb-binlog
wrap bin/mariadb-dump
"$root/bin/mariadbd" --no-defaults --version
trap - EXIT
echo "Put $root/bin on the PATH of the tests."

# Builds two Debian packages with the units and maintainer scripts in ./deploy, and with the
# programs in ./programs. Without that directory, the units start those in /usr/local/bin.
pack() {
    name=$1 program=$2
    shift 2
    install -D -m 644 -t "$name/usr/lib/systemd/system" "$@"
    install -D -m 644 deploy/sysusers.conf "$name/usr/lib/sysusers.d/$name.conf"
    for script in postinst prerm postrm; do
        install -D "deploy/$script.sh" "$name/DEBIAN/$script"
        sed -i "s/@PACKAGE@/$name/g" "$name/DEBIAN/$script"
    done
    if [ -d programs ]; then
        install -D --strip "programs/$program" "$name/usr/bin/$program"
        sed -i 's|/usr/local/bin|/usr/bin|' "$name"/usr/lib/systemd/system/*
    fi
    printf '%s\n' "Package: $name" "Version: $version" "Architecture: $architecture" \
        "Maintainer: lockd" "Depends: libc6 (>= 2.17)" "Description: units" >"$name/DEBIAN/control"
    dpkg-deb -Znone --build "$name" "${name}_${version}_$architecture.deb"
    rm -r "$name"
}
version=$(date +%s) architecture=$(dpkg --print-architecture)
rm -f lockd*.deb
pack lockd lockd deploy/lockd{@,-agent}.service
pack lockd-gateway gateway deploy/lockd-gateway*

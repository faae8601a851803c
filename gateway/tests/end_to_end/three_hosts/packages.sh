# Installs or upgrades two Debian packages with the units and maintainer scripts in ./deploy.
# They lack the programs, which a test host has in /usr/local/bin.
pack() {
    name=$1
    shift
    install -D -m 644 -t "$name/usr/lib/systemd/system" "$@"
    install -D -m 644 deploy/sysusers.conf "$name/usr/lib/sysusers.d/$name.conf"
    for script in postinst prerm postrm; do
        install -D "deploy/$script.sh" "$name/DEBIAN/$script"
        sed -i "s/@PACKAGE@/$name/g" "$name/DEBIAN/$script"
    done
    printf '%s\n' "Package: $name" "Version: $(date +%s)" "Architecture: all" \
        "Maintainer: lockd" "Description: units" >"$name/DEBIAN/control"
    dpkg-deb --build "$name"
}
pack lockd deploy/lockd{@,-agent}.service
pack lockd-gateway deploy/lockd-gateway*
dpkg --install lockd.deb lockd-gateway.deb

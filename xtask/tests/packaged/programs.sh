# Checks the checksums, and the programs and units in the archive and in the Debian packages.
source "$(dirname "$0")/common.sh"

(cd "$PACKAGES" && sha256sum --check SHA256SUMS)
for package in lockd lockd-gateway; do
  dpkg-deb --extract "$PACKAGES/${package}_$VERSION"_*.deb debian
  test -s "debian/usr/share/doc/$package/README.md"
  ls {.,debian}/usr/share/doc/$package/{CHANGELOG.md,docs/README.md,docs/operate/versions.md}
  "debian/usr/bin/$package" --help | grep "/usr/share/doc/$package/docs"
  test -s "debian/usr/share/man/man1/$package.1"
  for script in postinst prerm postrm; do
    dpkg-deb --info "$PACKAGES/${package}_$VERSION"_*.deb $script | grep "package $package"
  done
done
for unit in "$(dirname "$0")"/../../../deploy/*.{service,socket}; do
  ls {.,debian}/usr/lib/systemd/system/"${unit##*/}"
done
for program in {usr/local/bin,debian/usr/bin}/{lockd,gateway,lockd-gateway} "$PACKAGES"/lockd-loadtest-*; do
  "$program" --version | grep --fixed-strings "$VERSION"
done
for script in {usr/local/bin,debian/usr/bin,"$PACKAGES"}/lockd-deploy; do
  "$script" --help | grep '^usage: lockd-deploy'
done
debian/usr/bin/lockd lock job -- true

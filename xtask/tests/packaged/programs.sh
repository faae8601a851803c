# Checks the checksums, and the programs in the archive and in the Debian packages.
source "$(dirname "$0")/common.sh"

(cd "$PACKAGES" && sha256sum --check SHA256SUMS)
for package in lockd lockd-gateway; do
  dpkg-deb --extract "$PACKAGES/${package}_$VERSION"_*.deb debian
  test -s "debian/usr/share/doc/$package/README.md"
  test -s "debian/usr/share/man/man1/$package.1"
done
for program in {usr/local/bin,debian/usr/bin}/{lockd,gateway,lockd-gateway}; do
  "$program" --version | grep --fixed-strings "$VERSION"
done
debian/usr/bin/lockd lock job -- true

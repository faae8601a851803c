// Loads the cell's addresses and the client's certificate, from client.toml or LOCKD_IDENTITY.

package lockd

import (
	"cmp"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"lockd.invalid/lockd/internal/wire"
)

const (
	maxFileBytes = 1 << 20
	serverName   = "node.lockd.internal" // in every node's certificate
)

// keyMaterial matches an identity, or the header or a line of a PEM file.
var keyMaterial = regexp.MustCompile(`lkid\d\.|-----BEGIN|[A-Za-z0-9+/]{64}`)

// pemMargin matches the indentation and byte order marks that would hide a section of a PEM file.
var pemMargin = regexp.MustCompile(`(?m)^[ \t\x{feff}]+`)

type identity struct {
	cell  wire.Cell
	nodes []string
	tls   *tls.Config
	file  string // the absolute path of client.toml; empty for LOCKD_IDENTITY
	// digest covers the addresses, certificates and key.
	digest [sha256.Size]byte
}

// reload reads an identity's source again. It returns the same identity, with its TLS session, if
// nothing has changed, and also after an error: a renewal may have replaced only some files so far.
func (id *identity) reload() (*identity, error) {
	fresh, err := loadIdentity(id.file)
	switch {
	case err != nil:
		return id, err
	case fresh.cell != id.cell:
		const text = "the configuration now names another cell, %x: connect a new client to use it"
		return id, errorf(ErrInvalid, text, fresh.cell)
	case fresh.digest == id.digest:
		return id, nil
	}
	return fresh, nil
}

// loadIdentity reads the file that the program names, or else follows the environment.
func loadIdentity(file string) (*identity, error) {
	if err := checkTransport(os.Getenv("LOCKD_TRANSPORT")); err != nil {
		return nil, errorf(ErrInvalid, "LOCKD_TRANSPORT %w", err)
	}
	encoded, named := os.Getenv("LOCKD_IDENTITY"), os.Getenv("LOCKD_CONFIG")
	if file == "" && encoded != "" {
		if named != "" {
			return nil, errorf(ErrInvalid, "set LOCKD_IDENTITY or LOCKD_CONFIG, not both")
		}
		id, err := decodeIdentity(encoded)
		if err != nil {
			return nil, errorf(ErrInvalid, "LOCKD_IDENTITY: %w", err)
		}
		return id, nil
	}
	file = cmp.Or(file, named, "client.toml")
	id, err := readIdentity(file)
	if err != nil {
		return nil, errorf(ErrInvalid, "%s: %w", redacted(file), err)
	}
	if id.file, err = filepath.Abs(file); err != nil {
		id.file = file
	}
	return id, nil
}

func readIdentity(file string) (*identity, error) {
	text, err := readFile(file)
	if err != nil {
		return nil, fmt.Errorf("%w; name a client.toml in LOCKD_CONFIG, or set LOCKD_IDENTITY", err)
	}
	values, err := parseTOML(string(text))
	if err != nil {
		return nil, err
	}
	for _, key := range []string{"cell", "nodes", "ca", "certificate", "key"} {
		if values[key] == nil {
			return nil, fmt.Errorf("`%s` is missing", key)
		}
	}
	if transport := values["transport"]; transport != nil && os.Getenv("LOCKD_TRANSPORT") == "" {
		if err := checkTransport(transport[0]); err != nil {
			return nil, fmt.Errorf("`transport` %w", err)
		}
	}
	cell, err := hex.DecodeString(values["cell"][0])
	if err != nil || len(cell) != len(wire.Cell{}) {
		return nil, errors.New("`cell` must be 32 hexadecimal digits")
	}
	var pem [3][]byte
	for i, key := range []string{"ca", "certificate", "key"} {
		path := values[key][0]
		if !filepath.IsAbs(path) {
			path = filepath.Join(filepath.Dir(file), path)
		}
		if pem[i], err = readFile(path); err != nil {
			return nil, fmt.Errorf("`%s` names %s: %w", key, redacted(values[key][0]), err)
		}
	}
	return newIdentity(wire.Cell(cell), values["nodes"], pem[0], pem[1], pem[2])
}

func decodeIdentity(text string) (*identity, error) {
	const remedy = "set it to the line that `lockd client export` prints"
	text, ok := strings.CutPrefix(strings.Join(strings.Fields(text), ""), "lkid1.")
	if !ok {
		return nil, errors.New("unknown format: " + remedy)
	}
	data, err := base64.RawURLEncoding.DecodeString(text)
	r := wire.Reader{Rest: data, Err: err}
	cells, cell := r.Count(), r.Cell()
	nodes := make([]string, r.Count())
	for i := range nodes {
		nodes[i] = r.Text()
	}
	ca, certificate, key := r.Bytes(), r.Bytes(), r.Bytes()
	for range r.Count() {
		r.Bytes() // a key that verifies tickets, which only gateways need
	}
	if r.Err == nil && (cells > 1 || r.Count() > 0) {
		return nil, errSeveralCells
	}
	if r.Err != nil || cells == 0 || len(r.Rest) > 0 {
		return nil, errors.New("truncated or damaged: " + remedy)
	}
	return newIdentity(cell, nodes, ca, certificate, key)
}

func newIdentity(cell wire.Cell, nodes []string, ca, certificate, key []byte) (*identity, error) {
	if len(nodes) == 0 {
		return nil, errors.New("`nodes` is empty: give the address of at least one node")
	}
	for _, node := range nodes {
		_, port, _ := net.SplitHostPort(node)
		if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 {
			return nil, fmt.Errorf("`nodes` has %q: write an address as host:port", redacted(node))
		}
	}
	const format = "UTF-8, with Unix or Windows line ends"
	plain := func(pem []byte) []byte { return pemMargin.ReplaceAll(pem, nil) }
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(plain(ca)) {
		return nil, errors.New("`ca` has no certificate in PEM format; the file must be " + format)
	}
	pair, err := tls.X509KeyPair(plain(certificate), plain(key))
	if err != nil {
		const text = "`certificate` and `key` cannot be used: %w; they must belong together, and be %s"
		return nil, fmt.Errorf(text, err, format)
	}
	digest := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %q", nodes, ca, certificate, key))
	return &identity{cell: cell, nodes: nodes, digest: digest, tls: &tls.Config{
		MinVersion:         tls.VersionTLS13,
		ServerName:         serverName,
		RootCAs:            roots,
		ClientSessionCache: tls.NewLRUClientSessionCache(1),
		// Always send the certificate. By default Go withholds one from an authority that the node does
		// not list, and the node's alert would then not name the problem.
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &pair, nil
		},
	}}, nil
}

func checkTransport(transport string) error {
	if transport == "" || transport == "auto" || transport == "tcp" {
		return nil
	}
	return errors.New("must be auto or tcp: the Go client has no QUIC")
}

// readFile reads a small file. Its errors leave out the path, which may be a pasted secret.
func readFile(path string) (data []byte, err error) {
	file, err := os.Open(path)
	if err == nil {
		defer file.Close()
		data, err = io.ReadAll(io.LimitReader(file, maxFileBytes+1))
	}
	if withPath, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, withPath.Err
	}
	if len(data) > maxFileBytes {
		return nil, fmt.Errorf("the file has more than %d bytes", maxFileBytes)
	}
	return data, err
}

func redacted(text string) string {
	if keyMaterial.MatchString(text) {
		return "(text that looks like a key)"
	}
	return text
}

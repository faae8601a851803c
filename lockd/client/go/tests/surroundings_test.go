// Tests files with a byte order mark or indentation, and a TTL too short for the round trip.

package tests

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

func TestFilesMayHaveAByteOrderMarkAndIndentation(t *testing.T) {
	source, copied := filepath.Dir(sharedCell().config("client")), t.TempDir()
	for _, name := range []string{"client.toml", "ca.pem", "cert.pem", "key.pem"} {
		text := string(must(os.ReadFile(filepath.Join(source, name))))
		text = "\ufeff" + strings.ReplaceAll(text, "\n", "\r\n  ")
		check(os.WriteFile(filepath.Join(copied, name), []byte(text), 0o600))
	}
	config := lockd.Config{File: filepath.Join(copied, "client.toml")}
	sharedCell().connect(t, config)
	for _, name := range []string{"key.pem", "ca.pem"} {
		check(os.WriteFile(filepath.Join(copied, name), []byte("\xff\xfe-\x00-\x00"), 0o600))
		contains(t, failure(config.Connect(t.Context())), "UTF-8")
	}
}

// A distantConn delays everything that the client receives.
type distantConn struct{ net.Conn }

func (c distantConn) Read(buffer []byte) (int, error) {
	defer time.Sleep(500 * time.Millisecond)
	return c.Conn.Read(buffer)
}

func TestErrorNamesATTLThatIsTooShortForTheRoundTrip(t *testing.T) {
	c := startNamedCell(t)
	dial := func(_ context.Context, kind, _ string) (net.Conn, error) {
		conn, err := net.Dial(kind, c.hidden)
		return distantConn{conn}, err
	}
	config := lockd.Config{File: c.config("client"), TTL: 500 * time.Millisecond, Dial: dial}
	config.Timeout = 8 * time.Second
	_, err := config.Connect(t.Context())
	expect(t, err, lockd.ErrUnavailable)
	contains(t, err, "too long for a TTL of 500ms")
}

// A slowConn sends so rarely that the cell ends a session between two renewals.
type slowConn struct{ net.Conn }

func (c slowConn) Write(data []byte) (int, error) {
	time.Sleep(time.Second)
	return c.Conn.Write(data)
}

func TestErrorNamesTheTTLIfTheCellEndsASessionThatWasNeverUsable(t *testing.T) {
	c := startNamedCell(t)
	dial := func(_ context.Context, kind, _ string) (net.Conn, error) {
		conn, err := net.Dial(kind, c.hidden)
		return slowConn{distantConn{conn}}, err
	}
	config := lockd.Config{File: c.config("client"), TTL: 500 * time.Millisecond, Dial: dial}
	config.Timeout = 20 * time.Second
	_, err := config.Connect(t.Context())
	expect(t, err, lockd.ErrUnavailable)
	contains(t, err, "too long for a TTL of 500ms")
}

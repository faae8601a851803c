package lockd

import (
	"bufio"
	"bytes"
	"errors"
	"strings"
	"testing"

	"lockd.invalid/lockd/internal/wire"
)

func TestDismissalForAnExpiredCertificateNamesTheExpiry(t *testing.T) {
	const date = "on 2026-01-01"
	payload := append([]byte{byte(wire.Dismissed), wire.KindExpired, byte(len(date))}, date...)
	reader := bufio.NewReader(bytes.NewReader(wire.AppendFrame(nil, payload)))
	_, err := new(Client).read(&link{reader: reader})
	if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), "has expired ("+date) {
		t.Fatalf("got the error %v", err)
	}
}

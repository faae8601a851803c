// A client that starts while its cell is down.

package tests

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

func TestBackgroundClientBecomesReadyWithoutACall(t *testing.T) {
	n := &network{down: true}
	config := lockd.Config{ConnectInBackground: true, Dial: n.dial}
	unused := sharedCell().connect(t, config)
	config.Timeout = time.Millisecond
	timedOut := sharedCell().connect(t, config)
	expect(t, failure(timedOut.Lock(t.Context(), t.Name())), lockd.ErrUnavailable)
	eventually(t, "the state names the cause", func() bool {
		return strings.Contains(fmt.Sprint(unused.State().Err), "the test has cut the network")
	})
	equal(t, unused.State().Connected || unused.State().Since.IsZero(), false)

	n.mend()
	for _, client := range []*lockd.Client{unused, timedOut} {
		eventually(t, "the client is connected", func() bool { return client.State().Connected })
	}
	expect(t, failure(unused.TryLock(t.Context(), t.Name())))
}

func TestIdleClientLogsTheCauseOfEachOutage(t *testing.T) {
	n, causes := &network{down: true}, make(chan string, 100)
	logger := slog.New(handler(func(record slog.Record) {
		if strings.Contains(record.Message, "cannot reach the cell") {
			for attribute := range record.Attrs {
				causes <- attribute.String()
			}
		}
	}))
	client := sharedCell().connect(t, lockd.Config{
		ConnectInBackground: true, Dial: n.dial, Timeout: time.Millisecond, Logger: logger,
	})
	for range 2 {
		// A slow machine may have caused a brief outage with another cause in between.
		for !strings.Contains(receive(t, causes), "the test has cut the network") {
		}
		for range 3 {
			client.State() // each call would log the outage again if the warning were still due
		}
		n.mend()
		eventually(t, "the client is connected", func() bool { return client.State().Connected })
		for len(causes) > 0 {
			equal(t, strings.Contains(<-causes, "the test has cut the network"), false)
		}
		n.cut()
	}
}

func TestBackgroundClientClosesWithoutTheCell(t *testing.T) {
	n := &network{down: true}
	client := sharedCell().connect(t, lockd.Config{ConnectInBackground: true, Dial: n.dial})
	waiter := background(func() error { return failure(client.Lock(t.Context(), t.Name())) })
	eventually(t, "an attempt has failed", func() bool {
		return strings.Contains(fmt.Sprint(client.State().Err), "the test has cut the network")
	})
	expect(t, client.Close())
	expect(t, receive(t, waiter), lockd.ErrClosed)
}

func TestBackgroundClientReportsLocalErrorsAtOnce(t *testing.T) {
	for _, config := range []lockd.Config{
		{File: sharedCell().config("client"), TTL: time.Millisecond},
		{File: sharedCell().edited("key", `"missing.pem"`)},
	} {
		config.ConnectInBackground = true
		expect(t, failure(config.Connect(t.Context())), lockd.ErrInvalid)
	}
}

func TestBackgroundClientReportsARefusedCertificateAtItsFirstUse(t *testing.T) {
	c := ownCell(t)
	c.find(t, "leader")
	c.revoke("client")
	client := c.connect(t, lockd.Config{ConnectInBackground: true})
	eventually(t, "the state shows the refusal", func() bool {
		return errors.Is(client.State().Err, lockd.ErrRefused)
	})
	err := failure(client.Lock(t.Context(), t.Name()))
	expect(t, err, lockd.ErrRefused)
	contains(t, err, "revoked")
}

// Host names, under a name server that the tests control.

package tests

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

// A record is a host name. Its state is the last byte of a loopback address, or a fault.
type record struct {
	name           string
	state, answers atomic.Int32
}

const (
	dnsFails  = 0
	dnsSilent = -1
)

var (
	records    sync.Map // by the first label
	lastRecord atomic.Int32
)

// This process sends no DNS query to the network.
func init() {
	net.DefaultResolver.PreferGo = true
	net.DefaultResolver.Dial = func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		go answerLookup(far)
		return near, nil
	}
}

func newRecord(state int32) *record {
	label := fmt.Sprint("node-", lastRecord.Add(1))
	r := &record{name: label + ".test"}
	r.state.Store(state)
	records.Store(label, r)
	return r
}

func answerLookup(conn net.Conn) {
	defer conn.Close()
	query := make([]byte, 512)
	if _, err := conn.Read(query); err != nil {
		return
	}
	id, question := string(query[2:4]), string(query[14:])
	question = question[:strings.IndexByte(question, 0)+5]
	found, _ := records.LoadOrStore(question[1:1+question[0]], new(record))
	r := found.(*record)
	reply := []byte(id + "\x81\x80\x00\x01\x00\x00\x00\x00\x00\x00" + question)
	switch state := r.state.Load(); {
	case state == dnsSilent:
		io.Copy(io.Discard, conn)
	case state == dnsFails:
		reply[3] |= 2 // SERVFAIL
	case strings.HasSuffix(question, "\x00\x01\x00\x01"): // type A
		reply[7] = 1
		reply = append(reply, 0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4, 127, 0, 0, byte(state))
	}
	conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(reply))), reply...))
	r.answers.Add(1)
}

// A namedCell has one node. Its listed address has a host name, and a port that only doors open.
type namedCell struct {
	*cell
	*record
	port, hidden string
}

func startNamedCell(t *testing.T) namedCell {
	c := namedCell{&cell{directory: directory() + "/cell"}, newRecord(1), freePort(), ""}
	c.hidden = "127.0.0.1:" + freePort()
	run(command("lockd", "init", c.directory, "--address="+c.name+":"+c.port))
	config := c.directory + "/node-1/node.toml"
	text := fmt.Appendf(nil, "listen = %q\n%s", c.hidden, must(os.ReadFile(config)))
	check(os.WriteFile(config, text, 0o600))
	node := start(command("lockd", "serve", "--config", config), syscall.SIGKILL)
	t.Cleanup(func() { node.stop(syscall.SIGKILL) })
	node.await("listening")
	return c
}

// A door is a forwarded port that closes together with its connections.
type door struct {
	net.Listener
	ctx context.Context
}

func (d door) Accept() (net.Conn, error) {
	conn, err := d.Listener.Accept()
	if err == nil {
		context.AfterFunc(d.ctx, func() { conn.Close() })
	}
	return conn, err
}

func openDoor(address, target string) (shut func()) {
	ctx, cancel := context.WithCancel(context.Background())
	d := door{must(net.Listen("tcp", address)), ctx}
	go forward(d, "tcp", target)
	shut = func() { d.Close(); cancel() }
	atEnd(shut)
	return shut
}

func awaitCause(t *testing.T, client *lockd.Client, cause string) {
	t.Helper()
	eventually(t, "the state has "+cause, func() bool {
		return strings.Contains(fmt.Sprint(client.State().Err), cause)
	})
}

func TestMemberThatWasNeverDialledIsReachedWithoutDNS(t *testing.T) {
	for _, fault := range []int32{dnsFails, dnsSilent} {
		c, first := startNamedCell(t), "127.0.0.1:"+freePort()
		shut := openDoor(first, c.hidden)
		client := c.connect(t, lockd.Config{File: c.edited("nodes", fmt.Sprintf("[%q]", first))})
		lock := must(client.Lock(t.Context(), "a"))
		eventually(t, "A and AAAA are answered", func() bool { return c.answers.Load() >= 2 })
		c.state.Store(fault)
		shut()
		awaitCause(t, client, "at a remembered address")
		openDoor("127.0.0.1:"+c.port, c.hidden)
		expect(t, lock.Unlock(t.Context()))
	}
}

func TestOtherCellAtARememberedAddressIsOnlyUnreachable(t *testing.T) {
	c, other := startNamedCell(t), startNamedCell(t)
	shut := openDoor("127.0.0.1:"+c.port, c.hidden)
	client := c.connect(t, lockd.Config{})
	lock := must(client.Lock(t.Context(), "a"))
	c.state.Store(dnsFails)
	shut()
	awaitCause(t, client, "at a remembered address")
	openDoor("127.0.0.1:"+c.port, other.hidden)
	eventually(t, "the address is forgotten", func() bool {
		err := client.State().Err
		expect(t, err, lockd.ErrUnavailable)
		return !strings.Contains(err.Error(), "remembered")
	})
	openDoor("127.0.0.2:"+c.port, c.hidden)
	c.state.Store(2)
	expect(t, lock.Unlock(t.Context()))
}

func TestErrorNamesDNSIfNoAddressIsKnown(t *testing.T) {
	for _, fault := range []int32{dnsFails, dnsSilent} {
		file := sharedCell().edited("nodes", fmt.Sprintf(`["%s:7400"]`, newRecord(fault).name))
		eventually(t, "the error names DNS", func() bool {
			_, err := lockd.Config{File: file, Timeout: 100 * time.Millisecond}.Connect(t.Context())
			expect(t, err, lockd.ErrUnavailable)
			return strings.Contains(err.Error(), "the DNS lookup")
		})
	}
}

func TestCustomDialGetsNamesAndCausesNoLookup(t *testing.T) {
	c := startNamedCell(t)
	c.connect(t, lockd.Config{Dial: func(_ context.Context, kind, address string) (net.Conn, error) {
		if address != c.name+":"+c.port {
			t.Error("dialled", address)
		}
		return net.Dial(kind, c.hidden)
	}})
	equal(t, c.answers.Load(), 0)
}

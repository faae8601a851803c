// Cells, clients and networks for the tests.

package tests

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"lockd.invalid/lockd"
)

// A cell is three node processes.
type cell struct {
	directory string
	nodes     []*process
}

var sharedCell = sync.OnceValue(func() *cell { return startCell() })

// startCell starts a cell, with these lines at the end of each node.toml.
func startCell(settings ...string) *cell {
	c := &cell{directory: directory() + "/cell"}
	address := func() string { return "--address=127.0.0.1:" + freePort() }
	run(command("lockd", "init", c.directory, address(), address(), address()))
	for _, node := range []string{"1", "2", "3"} {
		config := c.directory + "/node-" + node + "/node.toml"
		text := string(must(os.ReadFile(config))) + strings.Join(settings, "\n")
		check(os.WriteFile(config, []byte(text), 0o600))
		serve := command("lockd", "serve", "--config", config)
		c.nodes = append(c.nodes, start(serve, syscall.SIGKILL))
	}
	for _, node := range c.nodes {
		node.await("listening")
	}
	return c
}

// ownCell starts a cell that the test may damage.
func ownCell(t *testing.T, settings ...string) *cell {
	c := startCell(settings...)
	t.Cleanup(func() {
		for _, node := range c.nodes {
			node.stop(syscall.SIGKILL)
		}
	})
	return c
}

func (c *cell) config(identity string) string {
	return c.directory + "/" + identity + "/client.toml"
}

// connect returns a client whose session outlasts the stalls of a busy machine, by default.
func (c *cell) connect(t *testing.T, config lockd.Config) *lockd.Client {
	t.Helper()
	config.File = cmp.Or(config.File, c.config("client"))
	config.TTL, config.Timeout = cmp.Or(config.TTL, patience), cmp.Or(config.Timeout, patience)
	client, err := config.Connect(t.Context())
	expect(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func connect(t *testing.T) *lockd.Client {
	return sharedCell().connect(t, lockd.Config{})
}

func (c *cell) operate(arguments ...string) ([]byte, error) {
	return command("lockd", append(arguments, "--config", c.config("operator"))...).Output()
}

// revoke revokes a client's certificate, and makes each node load the new revocation list.
func (c *cell) revoke(identity string) {
	run(command("lockd", "client", "revoke", c.directory, identity))
	for i, node := range c.nodes {
		list := must(os.ReadFile(c.directory + "/crl.pem"))
		check(os.WriteFile(fmt.Sprintf("%s/node-%d/crl.pem", c.directory, i+1), list, 0o600))
		check(node.Process.Signal(syscall.SIGHUP))
	}
}

func breakLock(name string, flags ...string) error {
	arguments := append([]string{"break", name, "--reason=maintenance"}, flags...)
	return failure(sharedCell().operate(arguments...))
}

func (c *cell) awaitWaiters(t *testing.T, name string, count int) {
	t.Helper()
	eventually(t, "the queue has "+strconv.Itoa(count)+" waiters", func() bool {
		var who struct{ Waiters []any }
		output, _ := c.operate("who", name, "--json")
		return json.Unmarshal(output, &who) == nil && len(who.Waiters) == count
	})
}

// find returns a node that is the "leader" or a "follower", and its address.
func (c *cell) find(t *testing.T, role string) (node *process, address string) {
	t.Helper()
	eventually(t, "the cell has a "+role, func() bool {
		var nodes []struct {
			Node, Leader  int
			Role, Address string
		}
		output, _ := c.operate("status", "--json")
		json.Unmarshal(output, &nodes)
		for _, status := range nodes {
			if status.Role == role && status.Leader != 0 {
				node, address = c.nodes[status.Node-1], status.Address
			}
		}
		return node != nil
	})
	return node, address
}

// edited writes a copy of the client's configuration in which one key has another value.
func (c *cell) edited(key, value string) string {
	text := must(os.ReadFile(c.config("client")))
	text = regexp.MustCompile(`(?m)^`+key+` = .*$`).ReplaceAllLiteral(text, []byte(key+" = "+value))
	file := must(os.CreateTemp(c.directory+"/client", "*.toml"))
	defer file.Close()
	must(file.Write(text))
	return file.Name()
}

// A network carries one client's connections, and can be cut.
type network struct {
	mu    sync.Mutex
	down  bool
	conns []net.Conn
}

func (n *network) dial(ctx context.Context, kind, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.down {
		return nil, errors.New("the test has cut the network")
	}
	conn, err := new(net.Dialer).DialContext(ctx, kind, address)
	if err == nil {
		n.conns = append(n.conns, conn)
	}
	return conn, err
}

func (n *network) cut() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, conn := range n.conns {
		conn.Close()
	}
	n.down, n.conns = true, nil
}

func (n *network) mend() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down = false
}

// connectThrough returns a client of the shared cell, and its network.
func connectThrough(t *testing.T, config lockd.Config) (*lockd.Client, *network) {
	n := new(network)
	config.Dial = n.dial
	client := sharedCell().connect(t, config)
	t.Cleanup(n.mend)
	return client, n
}

// forward passes the listener's connections to an address, as `kubectl port-forward` does.
func forward(listener net.Listener, kind, address string) {
	pass := func(to, from net.Conn) {
		io.Copy(to, from)
		to.Close()
	}
	for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
		if far, err := net.Dial(kind, address); err == nil {
			go pass(near, far)
			go pass(far, near)
		} else {
			near.Close()
		}
	}
}

// background runs a call in a goroutine.
func background(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return result
}

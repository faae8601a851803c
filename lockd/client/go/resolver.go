// Looks up the nodes' names in the background, and dials remembered addresses during DNS trouble.

package lockd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"lockd.invalid/lockd/internal/names"
)

// lookupTimeout outlasts the timeouts of several dead name servers.
const lookupTimeout = time.Minute

// A resolver opens the client's TCP connections. No shutdown waits for its lookups.
type resolver struct {
	ctx context.Context // ends with the client
	// custom is Config.Dial. It gets the names, which only its proxy may be able to resolve.
	custom func(ctx context.Context, network, address string) (net.Conn, error)

	mu    sync.Mutex // may be locked under Client.mu
	hosts map[string]*host
}

type host struct {
	names.Name
	answered chan struct{} // closed when the latest lookup has ended
}

// A dialed is an open connection and the origin of its address.
type dialed struct {
	socket   net.Conn
	begun    time.Time // after the lookup
	name, ip string
	trouble  string // empty unless ip is a remembered address
}

// keepResolving refreshes the names until ctx ends.
func (c *Client) keepResolving(ctx context.Context) {
	for sleep(ctx, names.RetryInterval) {
		c.mu.Lock()
		c.resolver.track(slices.Concat(c.nodes, c.members), false)
		c.mu.Unlock()
	}
}

// track starts the lookups that are due for these addresses, and forgets all other names.
func (r *resolver) track(addresses []string, isUrgent bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	wanted := map[string]bool{}
	for _, address := range addresses {
		if name, _ := r.split(address); name != "" {
			wanted[name] = true
			r.refresh(name, isUrgent)
		}
	}
	maps.DeleteFunc(r.hosts, func(name string, h *host) bool { return !wanted[name] && !h.Pending })
}

func (r *resolver) dial(ctx context.Context, address string) (d dialed, err error) {
	name, port := r.split(address)
	if name == "" {
		dial := r.custom
		if dial == nil {
			dial = new(net.Dialer).DialContext
		}
		d.begun = time.Now()
		d.socket, err = dial(ctx, "tcp", address)
		return d, err
	}
	ips, trouble := r.resolve(ctx, name)
	if len(ips) == 0 {
		return d, errors.New(trouble)
	}
	d = dialed{begun: time.Now(), name: name, trouble: trouble}
	d.socket, d.ip, err = dialAny(ctx, ips, port)
	return d, err
}

// failed returns the error to report for a connection. A remembered address may belong to another
// cell by now, so its refusal says nothing about this client.
func (r *resolver) failed(d dialed, err error) error {
	switch {
	case d.trouble == "":
		return err
	case !errors.Is(err, ErrRefused):
		return fmt.Errorf("%w (at a remembered address, because %s)", err, d.trouble)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if h := r.hosts[d.name]; h != nil {
		h.Forget(d.ip)
	}
	return errorf(errUnreachable, "%s, and the remembered address %s gave: %v", d.trouble, d.ip, err)
}

// obstacle returns the DNS trouble that prevents any dial to an address, or "".
func (r *resolver) obstacle(address string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	name, _ := r.split(address)
	if h := r.hosts[name]; h != nil && len(h.Addresses) == 0 {
		return h.Trouble()
	}
	return ""
}

// split returns an empty name if the address needs no lookup by the client.
func (r *resolver) split(address string) (name, port string) {
	name, port, _ = net.SplitHostPort(address)
	if _, err := netip.ParseAddr(name); err == nil || r.custom != nil {
		return "", port
	}
	return name, port
}

func (r *resolver) resolve(ctx context.Context, name string) (ips []string, trouble string) {
	r.mu.Lock()
	h := r.refresh(name, true)
	answered := h.answered
	var timeout <-chan time.Time
	if wait, isLimited := h.Wait(time.Now()); isLimited {
		timeout = time.After(wait)
	}
	r.mu.Unlock()
	select {
	case <-answered:
	case <-timeout:
	case <-ctx.Done():
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return h.Addresses, h.Trouble()
}

// refresh starts a lookup if one is due. The caller holds r.mu.
func (r *resolver) refresh(name string, isUrgent bool) *host {
	h := cmp.Or(r.hosts[name], new(host))
	if r.hosts[name] = h; h.Begin(time.Now(), isUrgent) {
		h.answered = make(chan struct{})
		go r.lookUp(name, h)
	}
	return h
}

func (r *resolver) lookUp(name string, h *host) {
	ctx, cancel := context.WithTimeout(r.ctx, lookupTimeout)
	defer cancel()
	var ips []string
	var failure string
	found, err := net.DefaultResolver.LookupIPAddr(ctx, name)
	if err != nil {
		failure = err.Error()
	}
	for _, ip := range found {
		ips = append(ips, ip.String())
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	h.Finish(time.Now(), ips, failure)
	close(h.answered)
}

// dialAny returns the first connection to one of the addresses. Each dial starts when an earlier
// one fails, or after attemptInterval, so that an address that drops packets hides no other.
func dialAny(ctx context.Context, ips []string, port string) (_ net.Conn, ip string, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		socket net.Conn
		ip     string
		err    error
	}
	results, over := make(chan result), make(chan struct{})
	defer close(over)
	dial := func(ip string) {
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(ip, port))
		select {
		case results <- result{socket, ip, err}:
		case <-over:
			if err == nil {
				socket.Close()
			}
		}
	}
	for left := len(ips); left > 0; {
		var next <-chan time.Time
		if len(ips) > 0 {
			go dial(ips[0])
			ips, next = ips[1:], time.After(attemptInterval)
		}
		select {
		case r := <-results:
			if r.err == nil {
				return r.socket, r.ip, nil
			}
			left, err = left-1, cmp.Or(err, r.err)
		case <-next:
		}
	}
	return nil, "", err
}

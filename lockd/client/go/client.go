// Package lockd is the Go client of lockd, a distributed lock with fencing tokens.
//
// [Connect] returns a [Client], which is safe for concurrent use; a program needs one.
//
// A lock alone cannot stop a holder that was paused and has lost it. lockd's gateway can: once a
// newer holder has presented its ticket, the database refuses the older holder's fenced writes.
// [Open] returns a pool that fences the statements which get the context of [Client.WithLock].
// That pool refuses all others, unless they get the context of [WithoutLocks]. By default, the
// gateway passes the writes of other pools unfenced.
//
// docs/clients/go.md in the repository is the manual.
package lockd

import (
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"lockd.invalid/lockd/internal/expiry"
	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

const (
	defaultTTL     = 10 * time.Second
	defaultTimeout = 10 * time.Second
	minTTL         = 500 * time.Millisecond
	maxTTL         = 24 * time.Hour
	maxLabels      = 16
)

// Config holds the settings of a client. The zero value is valid.
type Config struct {
	// File is the path of a client.toml. The default is $LOCKD_IDENTITY or the file $LOCKD_CONFIG,
	// and else ./client.toml.
	File string
	// TTL is how long the locks of a dead client stay held, from 500 ms to 24 h. Default: 10 s.
	TTL time.Duration
	// Timeout limits the wait for a new session, and for the answer to TryLock, Leader and Close.
	// It does not limit the wait in a lock's queue. Default: 10 s.
	Timeout time.Duration
	// Description and Labels identify the session to operators. The default description is the
	// program, its process id and its host.
	Description string
	Labels      map[string]string
	// Dial opens TCP connections, for example through a proxy. It gets host names unresolved. By
	// default the client resolves them, and remembers their addresses for times of DNS trouble.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Logger receives changes of the connection, lost locks, and failures of [Client.RunAsLeader].
	// Without a logger, only the following go to [slog.Default]: one warning with the cause if the
	// cell stays out of reach for Timeout, the loss of a lock to [AtMost], repeated failures of
	// RunAsLeader, and warnings about the use of a wrapped pool.
	Logger *slog.Logger
	// ConnectInBackground makes Connect return at once, so that a service can start while the cell
	// is down. The client keeps trying without any call, and [Client.State] shows when it has
	// succeeded. Connect still fails for invalid settings or files. A refused certificate is
	// reported by State and by each call that needs the cell. If the client has not connected after
	// Timeout, it logs the cause once.
	ConnectInBackground bool
}

// A Client holds locks in one cell. It renews its session in the background, follows a change of
// leader, and opens a new session after it has lost one. It also renews the locks of code that
// hangs, unless they have a limit: see [AtMost].
type Client struct {
	config    Config
	cancel    func()        // ends the connection's goroutines
	stopped   chan struct{} // closed when they have ended
	closeOnce func() error
	records   chan slog.Record // nil without a logger
	resolver  resolver
	searchDue chan struct{} // wakes run when needsSearch may have become true
	computing atomic.Int32  // greetings that wait for the CPU, not for the network

	// No code of the application runs under mu: no context, connection, error or logger. Such code
	// may block, or call the client again, and either would stop the renewals.
	mu        sync.Mutex
	ended     []cancellation // due when the current step has unlocked mu
	clock     clock
	timer     *time.Timer
	closed    bool
	link      *link            // nil while disconnected
	since     time.Time        // when isConnected last changed
	warnAt    session.Time     // when to log that the cell is out of reach, or Never
	session   *session.Session // nil until a call needs one
	openBy    session.Time     // when a session that is still not usable is given up
	notify    chan error       // tells Connect or Close how the session opened or ended
	lastID    uint64
	locks     map[session.ID]*Lock // the session's acquisitions
	lingering map[*Lock]bool       // unlocked, but kept by a transaction of a wrapped pool
	limits    limits
	queries   map[uint64]query
	epoch     uint64
	nodes     []string // the configured addresses
	members   []string
	failures  map[string]error // by address, since the last connection
	shortTTL  string           // explains that the last round trip is too long for the TTL, if it is
	endSearch context.CancelCauseFunc
	openedIn  uint64 // the epoch in which session became usable
	expiries  expiry.Queue
}

// Connect connects with the default [Config].
func Connect(ctx context.Context) (*Client, error) {
	return Config{}.Connect(ctx)
}

// Connect finds the leader and opens a session, unless [Config.ConnectInBackground] is set.
// ctx bounds only this call.
func (config Config) Connect(ctx context.Context) (*Client, error) {
	if err := config.complete(); err != nil {
		return nil, err
	}
	id, err := loadIdentity(config.File)
	if err != nil {
		return nil, err
	}
	c := &Client{config: config, since: time.Now(), locks: map[session.ID]*Lock{}}
	c.queries, c.failures, c.lingering = map[uint64]query{}, map[string]error{}, map[*Lock]bool{}
	if config.Logger != nil {
		c.records = make(chan slog.Record, maxQueuedRecords)
	}
	background, cancel := context.WithCancel(context.Background())
	c.resolver = resolver{ctx: background, custom: config.Dial, hosts: map[string]*host{}}
	c.searchDue = make(chan struct{}, 1)
	c.timer = time.AfterFunc(session.Never, func() { c.step(func(session.Time) {}) })
	opened := make(chan error, 1)
	if config.ConnectInBackground {
		c.warnAt = config.Timeout // the clock starts at 0
	} else {
		c.notify, c.warnAt = opened, session.Never // the caller gets the cause as an error
		c.step(c.ensureSession)
	}

	c.cancel, c.stopped, c.closeOnce = cancel, make(chan struct{}), sync.OnceValue(c.close)
	if config.Logger != nil {
		go c.writeLog()
	}
	go c.keepResolving(background)
	go c.run(background, id)
	if config.ConnectInBackground {
		return c, nil // the first acquisition opens the session
	}
	select {
	case err = <-opened:
	case <-ctx.Done():
		err = c.interrupted(ctx, "connecting")
	}
	if err != nil {
		c.stop()
		return nil, err
	}
	return c, nil
}

// complete fills in the defaults and checks the settings.
func (config *Config) complete() error {
	program := fmt.Sprintf("%.40s[%d]", filepath.Base(os.Args[0]), os.Getpid())
	if host, err := os.Hostname(); err == nil && checkText("the host", host) == nil {
		program += fmt.Sprintf(" on %.64s", host)
	}
	config.Description = cmp.Or(config.Description, program)
	config.TTL = cmp.Or(config.TTL, defaultTTL)
	config.Timeout = cmp.Or(config.Timeout, defaultTimeout)
	config.Labels = maps.Clone(config.Labels)
	switch {
	case config.TTL < minTTL || config.TTL > maxTTL:
		return errorf(ErrInvalid, "TTL is %v: it must be from %v to %v", config.TTL, minTTL, maxTTL)
	case config.Timeout < time.Millisecond || config.Timeout > maxTTL:
		return errorf(ErrInvalid, "Timeout is %v: it must be from 1ms to 24h", config.Timeout)
	case len(config.Labels) > maxLabels:
		return errorf(ErrInvalid, "a session may have at most %d labels", maxLabels)
	}
	err := checkText("the description", config.Description)
	for key, value := range config.Labels {
		err = cmp.Or(err, checkText("a label", key+value), checkText("a label", key))
	}
	return err
}

// Close releases all locks and ends the session. It does not wait for work or open transactions, so
// stop those first. If the cell does not confirm the end in time, Close returns [ErrUnavailable],
// and the locks are free after the TTL. Close does not wait for the end of a session that was lost.
func (c *Client) Close() error {
	return c.closeOnce()
}

func (c *Client) close() (err error) {
	defer c.stop()
	var ended chan error
	c.step(func(now session.Time) {
		if c.closed = true; c.session == nil {
			return
		}
		ended = make(chan error, 1)
		c.notify = ended
		for _, lock := range c.locks {
			lock.end(ErrClosed, now)
		}
		c.session.Close(now)
	})
	if ended == nil {
		return nil
	}
	select {
	case err = <-ended:
	case <-time.After(c.config.Timeout):
	}
	if err == ErrClosed {
		return nil
	}
	return errorf(ErrUnavailable, "the close was not confirmed by the cell; this client's locks "+
		"become free by themselves after the TTL")
}

func (c *Client) stop() {
	c.step(func(session.Time) {
		c.closed = true
		c.endSession(ErrClosed)
	})
	c.cancel()
	<-c.stopped
}

// step runs an input under the mutex, and acts on its results. Every change of the session goes
// through here. The input sees no session or lock whose lease or limit has run out.
func (c *Client) step(input func(now session.Time)) {
	c.mu.Lock()
	defer c.finishStep()
	now := c.clock.now()
	if c.session != nil && now >= c.session.NextTick() {
		c.session.Tick(now)
		c.drain(now)
	}
	c.enforceLimits(now)
	input(now)
	c.drain(now)
	if now >= c.openBy && c.session != nil {
		c.failOpening(c.unavailable())
	}
	c.warnIfOutOfReach(now)

	next := min(now+maxSleep, c.sendExpiries(now), c.limits.next())
	if c.link != nil {
		next = min(next, c.watchLink(now))
	}
	if c.expiries.Advance(now, c.isConnected()); c.session != nil {
		next = min(next, c.session.NextTick(), c.openBy)
	}
	if c.closed && c.session == nil {
		c.timer.Stop()
	} else {
		c.timer.Reset(next - now)
	}
}

// finishStep unlocks the mutex, and then cancels the contexts that the step has ended.
func (c *Client) finishStep() {
	ended := c.ended
	c.ended = nil
	c.mu.Unlock()
	for _, due := range ended {
		due.cancel(due.cause)
	}
}

type cancellation struct {
	cancel context.CancelCauseFunc
	cause  error
}

// drain sends the session's frames and delivers its events.
func (c *Client) drain(now session.Time) {
	if c.session == nil {
		return
	}
	c.sendExpiries(now) // before an Open, so that the new session finds the locks free
	frames, events := c.session.Drain()
	for _, frame := range frames {
		if c.link != nil { // otherwise the next connection repeats the frame
			c.link.send(now, frame)
		}
	}
	for _, event := range events {
		switch event.Kind {
		case session.Usable:
			if c.openBy, c.openedIn = session.Never, c.epoch; !c.closed {
				c.tell(nil)
			}
		case session.LeaseRanOut:
			c.loseSession(now)
		case session.EndedByCell:
			// If the answer to Close is lost, the next connection finds the session already gone.
			if c.closed && event.Frame.Code != wire.EndedForeign {
				c.tell(ErrClosed)
			}
			// If the session was never usable, report its short TTL, because no lock was lost.
			if !c.closed && c.shortTTL != "" {
				c.failOpening(c.unavailable())
			}
			c.endSession(errorf(ErrLost, "the cell has ended its session"))
		case session.Closed:
			c.endSession(ErrClosed)
		case session.NotOpened:
			c.endSession(errorf(ErrRefused, "%s", event.Frame.Text))
		default:
			if lock := c.locks[event.ID]; lock != nil {
				lock.handle(now, event)
			}
		}
	}
}

func (c *Client) ensureSession(now session.Time) {
	if c.session != nil {
		return
	}
	var random [18]byte
	cryptorand.Read(random[:])
	c.openBy = now + c.config.Timeout
	c.session = session.New(session.Options{
		Nonce:       wire.NewNonce(random),
		TTL:         c.config.TTL,
		Lease:       leaseOf(c.config.TTL),
		Interval:    c.config.TTL / 3,
		Description: c.config.Description,
		Labels:      c.config.Labels,
		Seed:        rand.Uint64(),
	})
	if c.link != nil {
		c.session.Connected(now)
	}
}

// failOpening gives up a session that is not usable yet. A usable one lives until its deadline.
func (c *Client) failOpening(err error) {
	if c.openBy != session.Never {
		c.endSession(err)
	}
}

func (c *Client) endSession(err error) {
	for _, lock := range c.locks {
		lock.sessionEnded(err)
	}
	clear(c.locks)
	c.session, c.limits = nil, nil
	c.tell(err)
}

func (c *Client) tell(result error) {
	if c.notify != nil {
		c.notify <- result
		c.notify = nil
	}
}

// interrupted builds the error of a call whose context has ended.
func (c *Client) interrupted(ctx context.Context, doing string) error {
	c.mu.Lock()
	refusal, conclusive := c.refusal()
	connected, failures := c.isConnected(), c.describeFailures()
	c.mu.Unlock()
	if conclusive {
		return fmt.Errorf("%w: %s: %w", refusal, doing, ctx.Err())
	}
	if !connected {
		return errorf(ErrUnavailable, "%s: %w%s", doing, ctx.Err(), failures)
	}
	return fmt.Errorf("lockd: %s: %w", doing, ctx.Err())
}

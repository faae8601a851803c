// Borrows a connection from go-redis's pool, and decides whether it may return there. Closing an
// EphemeralConn discards the connection, so every path that does nothing special is safe.

package lockd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"slices"
	"strings"
	"sync"
)

// redisAttemptsMax bounds the dead idle connections that one call tries.
const redisAttemptsMax = 256

// statefulCommands change their connection for later commands, or do so with some subcommands.
var statefulCommands = strings.Fields(`asking auth client debug hello himport monitor multi
	psubscribe psync quit readonly readwrite replconf reset script select ssubscribe subscribe sync
	watch`)

// statelessSubcommands are the usual exceptions from statefulCommands.
var statelessSubcommands = []string{"client id", "script exists", "script load"}

// A redisLoan is one block's use of a pooled connection.
type redisLoan struct {
	conn io.Closer // the *redis.Conn, which is useless once closed
	do   func(ctx context.Context, command ...any) error

	mu       sync.Mutex
	inFlight int  // commands and pipelines
	hasState bool // whether a command may have left state on the connection
}

// borrowRedis presents tickets on a connection from open, whose loan must be ended even after an
// error. It skips idle connections that the gateway has closed: go-redis misses those with TLS.
func borrowRedis[Conn any](
	ctx context.Context, tickets string, open func() (Conn, *redisLoan),
) (Conn, *redisLoan, error) {
	command := []any{"FENCE", "TICKET"}
	for _, ticket := range strings.Fields(tickets) {
		command = append(command, ticket)
	}
	for attempt := 1; ; attempt++ {
		conn, loan := open()
		err := loan.do(ctx, command...)
		// A new connection logs in before its first command, and that state belongs to the pool.
		loan.mu.Lock()
		isNew := loan.hasState
		loan.hasState = false
		loan.mu.Unlock()
		if isNew || !isBroken(err) || ctx.Err() != nil || attempt == redisAttemptsMax {
			return conn, loan, err
		}
		loan.conn.Close()
	}
}

// run sends a command or a pipeline. Once the loan ends, it waits until the *redis.Conn is closed.
func (l *redisLoan) run(ctx context.Context, leavesState bool, send func() error) error {
	if ctx.Value(l) != nil { // the command that clears the tickets
		return send()
	}
	l.mu.Lock()
	l.inFlight++
	l.hasState = l.hasState || leavesState
	l.mu.Unlock()
	defer func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.inFlight--
	}()
	return send()
}

// end closes the *redis.Conn. After successful work, its connection returns to the pool if it is
// idle, has no state, and the gateway confirms that its tickets are cleared.
func (l *redisLoan) end(ctx context.Context, hasSucceeded bool) {
	l.mu.Lock()
	discards := discardFlag(l.conn)
	if !hasSucceeded || l.inFlight > 0 || l.hasState || discards == nil {
		defer l.mu.Unlock()
		l.conn.Close()
		return
	}
	// By default go-redis ignores the context while it waits for a reply, so it gets a goroutine.
	clearing, done := forCleanup(context.WithValue(ctx, l, true))
	go func() {
		defer done()
		defer l.mu.Unlock()
		*discards = l.do(clearing, "FENCE", "TICKET") != nil
		l.conn.Close()
	}()
	select {
	case <-clearing.Done():
	case <-ctx.Done():
	}
}

// discardFlag returns the private field that makes Close discard an EphemeralConn's connection, or
// nil if this version of go-redis has none. The public API demands that choice before the first
// command, when it is not yet known whether the connection will be clean.
func discardFlag(conn any) *bool {
	value := reflect.ValueOf(conn)
	for _, name := range []string{"connPool", "discardOnClose"} {
		for value.Kind() == reflect.Pointer || value.Kind() == reflect.Interface {
			value = value.Elem()
		}
		if value.Kind() != reflect.Struct {
			return nil
		}
		value = value.FieldByName(name)
	}
	if value.Kind() != reflect.Bool || !value.CanAddr() {
		return nil
	}
	return (*bool)(value.Addr().UnsafePointer())
}

// leavesState reports whether a command or a pipeline may change its connection.
func leavesState[Cmder redisCmder](cmds ...Cmder) bool {
	if last := len(cmds) - 1; last > 0 && cmds[0].Name() == "multi" && cmds[last].Name() == "exec" {
		cmds = cmds[1:last]
	}
	return slices.ContainsFunc(cmds, func(cmd Cmder) bool {
		name, args := cmd.Name(), cmd.Args()
		return slices.Contains(statefulCommands, name) && (len(args) < 2 ||
			!slices.Contains(statelessSubcommands, strings.ToLower(fmt.Sprint(name, " ", args[1]))))
	})
}

// isBroken reports whether an error shows that the peer has closed an established connection.
func isBroken(err error) bool {
	var failed *net.OpError
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.As(err, &failed) && failed.Op != "dial" && !failed.Timeout()
}

// Fenced work for go-redis, which this module does not import.

package lockd

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
)

// RedisClient describes the *redis.Client of go-redis.
type RedisClient[Conn any] interface {
	EphemeralConn() Conn
}

// RedisConn describes *redis.Conn.
type RedisConn[Cmd any] interface {
	Do(ctx context.Context, arguments ...any) Cmd
	Close() error
}

// RedisCmd describes *redis.Cmd.
type RedisCmd interface {
	Err() error
}

// FencedRedis runs work with a connection from the client's pool that presents the lock's tickets
// to the gateway. No other code uses the connection meanwhile, and it does not reconnect. It is
// closed afterwards. [Lock.Unlock] does not release the lock while work runs. The compiler infers
// the type parameters.
//
// A command that may have run is not repeated. go-redis's MaxRetries applies only to a single
// command that Redis has answered with an error such as LOADING.
//
// The gateway fences only the keys that one of its guard rules names. The client must be of
// go-redis 9.24 or later. Its hooks see the ticket, so set WithDBStatement(false) in redisotel.
//
// Redis has no rollback: each command takes effect at once, unless the fence refuses it. So an
// error has the outcome [Unknown] once work has begun. Each call has a connection of its own; use
// [Client.LockAll] for commands that need several locks.
func FencedRedis[
	Pool RedisClient[Conn], Conn redisHookedConn[Cmd, Hook], Cmd RedisCmd,
	Hook redisHook[Dial, Process, Pipeline], Dial any,
	Process ~func(context.Context, Cmder) error, Pipeline ~func(context.Context, []Cmder) error,
	Cmder RedisCmd,
](ctx context.Context, lock *Lock, client Pool, work func(context.Context, Conn) error) error {
	ctx, cancel := lock.bind(ctx)
	defer cancel(nil)
	s := &scope{cancel: cancel}
	if err := s.keep(lock); err != nil {
		return withOutcome(err, RolledBack)
	}
	outcome := RolledBack
	defer func() { s.letGo(outcome) }()

	conn, err := presentInRedis(ctx, client, tickets(lock.ticketed()))
	if err != nil {
		conn.Close()
		if strings.Contains(err.Error(), "unknown command") {
			return withOutcome(ErrNoGateway, outcome) // the server's error repeats the ticket
		}
		return withOutcome(s.explain(ctx, s.noteRefusal(err), false), outcome)
	}
	defer conn.Close()
	outcome = Unknown
	s.announceCommit() // each command takes effect at once
	watch := &refusalWatch[Dial, Process, Pipeline, Cmder]{conn: conn}
	conn.AddHook(any(watch).(Hook))
	if err := cmp.Or(work(ctx, conn), s.noteRefusal(watch.refusal()), s.lost()); err != nil {
		return withOutcome(s.explain(ctx, err, false), outcome)
	}
	outcome = Committed
	return nil
}

// presentInRedis returns a connection with tickets, which must be closed even after an error. It
// skips idle connections that the gateway has closed: go-redis misses those with TLS.
func presentInRedis[Pool RedisClient[Conn], Conn RedisConn[Cmd], Cmd RedisCmd](
	ctx context.Context, client Pool, tickets string,
) (Conn, error) {
	command := []any{"FENCE", "TICKET"}
	for ticket := range strings.FieldsSeq(tickets) {
		command = append(command, ticket)
	}
	for retries := idleConnections(client); ; retries-- {
		conn := client.EphemeralConn()
		err := conn.Do(ctx, command...).Err()
		if retries == 0 || !isBroken(err) || ctx.Err() != nil {
			return conn, err
		}
		conn.Close()
	}
}

func idleConnections(client any) uint64 {
	stats := reflect.Indirect(reflect.ValueOf(get(client, "PoolStats")))
	if stats.Kind() == reflect.Struct && stats.FieldByName("IdleConns").CanUint() {
		return stats.FieldByName("IdleConns").Uint()
	}
	return 0
}

// isBroken reports whether an error shows that the peer has closed an established connection.
func isBroken(err error) bool {
	failed, ok := errors.AsType[*net.OpError](err)
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		ok && failed.Op != "dial" && !failed.Timeout()
}

// redisHookedConn describes *redis.Conn with its hooks.
type redisHookedConn[Cmd, Hook any] interface {
	RedisConn[Cmd]
	AddHook(Hook)
}

// redisHook describes redis.Hook.
type redisHook[Dial, Process, Pipeline any] interface {
	DialHook(Dial) Dial
	ProcessHook(Process) Process
	ProcessPipelineHook(Pipeline) Pipeline
}

// A refusalWatch is the redis.Hook that notices refusals which the work may overlook. A pipeline
// returns only its first error, which is often a harmless redis.Nil. The hook also keeps go-redis
// from repeating a pipeline.
type refusalWatch[
	Dial any,
	Process ~func(context.Context, Cmder) error, Pipeline ~func(context.Context, []Cmder) error,
	Cmder RedisCmd,
] struct {
	conn any
	last atomic.Pointer[error]
}

func (w *refusalWatch[_, _, _, _]) refusal() error { return *cmp.Or(w.last.Load(), new(error)) }

func (w *refusalWatch[Dial, _, _, _]) DialHook(next Dial) Dial { return next }

func (w *refusalWatch[_, Process, _, Cmder]) ProcessHook(next Process) Process {
	return func(ctx context.Context, cmd Cmder) error {
		err := next(ctx, cmd)
		if RefusalOf(err) == ErrStale {
			w.last.Store(&err)
		}
		return err
	}
}

func (w *refusalWatch[_, _, Pipeline, Cmder]) ProcessPipelineHook(next Pipeline) Pipeline {
	return func(ctx context.Context, cmds []Cmder) error {
		first := next(ctx, w.withoutRetry(ctx, cmds))
		if RefusalOf(first) == ErrFenceUnavailable {
			return first // the work may retry
		}
		for _, cmd := range cmds {
			if err := cmd.Err(); RefusalOf(err) != nil {
				w.last.Store(&err)
			}
		}
		return first
	}
}

// withoutRetry adds a PING whose method NoRetry returns true. go-redis would otherwise repeat a
// whole pipeline whose first command gets an error such as LOADING, although later ones have run.
// It never repeats a transaction after an answer, and needs EXEC to be the last command there.
func (w *refusalWatch[_, _, _, Cmder]) withoutRetry(ctx context.Context, cmds []Cmder) []Cmder {
	if len(cmds) < 2 || get(cmds[0], "Name") == "multi" {
		return cmds
	}
	// The pipeline only builds the command, and is never executed.
	ping := call(get(w.conn, "Pipeline"), "DoRawWriteTo", ctx, io.Discard, "PING")
	return append(slices.Clip(cmds), ping[0].Interface().(Cmder))
}

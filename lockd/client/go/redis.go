// Fenced work for go-redis, which this module does not import.

package lockd

import (
	"cmp"
	"context"
	"strings"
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
// to the gateway. No other code uses the connection meanwhile, and it does not reconnect. It
// returns to the pool only if the gateway has confirmed that its tickets are cleared, and is closed
// otherwise. The lock is not released while work runs. The compiler infers the type parameters.
//
// Redis has no rollback: each command takes effect at once, unless the fence refuses it. So an
// error has the outcome [Unknown] once work has begun. Each call has a connection of its own; use
// [Client.LockAll] for commands that need several locks.
func FencedRedis[
	Pool RedisClient[Conn], Conn redisHookedConn[Cmd, Hook], Cmd RedisCmd,
	Hook redisHook[Dial, Process, Pipeline], Dial any,
	Process ~func(context.Context, Cmder) error, Pipeline ~func(context.Context, []Cmder) error,
	Cmder redisCmder,
](ctx context.Context, lock *Lock, client Pool, work func(context.Context, Conn) error) error {
	ctx, cancel := lock.bind(ctx)
	defer cancel(nil)
	s := &scope{cancel: cancel}
	if err := s.keep(lock); err != nil {
		return withOutcome(err, RolledBack)
	}
	outcome := RolledBack
	defer func() { s.letGo(outcome) }()

	conn, loan, err := borrowRedis(ctx, lock.Ticket(), func() (Conn, *redisLoan) {
		conn := client.EphemeralConn()
		loan := &redisLoan{conn: conn, do: func(ctx context.Context, command ...any) error {
			return conn.Do(ctx, command...).Err()
		}}
		conn.AddHook(any(redisLoanHook[Dial, Process, Pipeline, Cmder]{loan}).(Hook))
		return conn, loan
	})
	defer func() { loan.end(ctx, outcome == Committed) }()
	if err != nil {
		if strings.Contains(err.Error(), "unknown command") {
			return ErrNoGateway // the server's error repeats the ticket
		}
		return withOutcome(s.explain(ctx, err, false), outcome)
	}
	outcome = Unknown
	if err := cmp.Or(work(ctx, conn), s.lost()); err != nil {
		return withOutcome(s.explain(ctx, err, false), outcome)
	}
	outcome = Committed
	return nil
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

// redisCmder describes redis.Cmder.
type redisCmder interface {
	Name() string
	Args() []any
}

// A redisLoanHook is the redis.Hook that reports a connection's commands to its loan.
type redisLoanHook[
	Dial any,
	Process ~func(context.Context, Cmder) error, Pipeline ~func(context.Context, []Cmder) error,
	Cmder redisCmder,
] struct{ loan *redisLoan }

func (h redisLoanHook[Dial, _, _, _]) DialHook(next Dial) Dial { return next }

func (h redisLoanHook[_, Process, _, Cmder]) ProcessHook(next Process) Process {
	return func(ctx context.Context, cmd Cmder) error {
		return h.loan.run(ctx, leavesState(cmd), func() error { return next(ctx, cmd) })
	}
}

func (h redisLoanHook[_, _, Pipeline, Cmder]) ProcessPipelineHook(next Pipeline) Pipeline {
	return func(ctx context.Context, cmds []Cmder) error {
		return h.loan.run(ctx, leavesState(cmds...), func() error { return next(ctx, cmds) })
	}
}

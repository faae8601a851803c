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

// FencedRedis runs work with a connection that presents the lock's tickets to the gateway. No
// other code uses the connection, it does not reconnect, and it is closed instead of returned to
// the pool. The lock is not released before that. The compiler infers the type parameters.
//
// Redis has no rollback: each command takes effect at once, unless the fence refuses it. So an
// error has the outcome [Unknown] once work has begun. Each call has a connection of its own; use
// [Client.LockAll] for commands that need several locks.
func FencedRedis[Pool RedisClient[Conn], Conn RedisConn[Cmd], Cmd RedisCmd](
	ctx context.Context, lock *Lock, client Pool, work func(context.Context, Conn) error,
) error {
	ctx, cancel := lock.bind(ctx)
	defer cancel(nil)
	s := &scope{cancel: cancel}
	if err := s.keep(lock); err != nil {
		return withOutcome(err, RolledBack)
	}
	outcome := RolledBack
	defer func() { s.letGo(outcome) }()
	conn := client.EphemeralConn()
	defer conn.Close()

	command := []any{"FENCE", "TICKET"}
	for _, ticket := range strings.Fields(lock.Ticket()) {
		command = append(command, ticket)
	}
	if err := conn.Do(ctx, command...).Err(); err != nil {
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

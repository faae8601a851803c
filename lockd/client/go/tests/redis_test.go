package tests

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/redis/go-redis/v9"

	"lockd.invalid/lockd"
)

// redisServer guards the key stock:{id} by the lock stock/{id}.
var redisServer = sync.OnceValue(func() *database {
	port := freePort()
	serve := command("redis-server", "--port", port, "--bind", "127.0.0.1", "--save", "",
		"--dir", directory())
	start(serve, syscall.SIGKILL).await("Ready to accept")
	run(command("redis-cli", "-p", port, "ACL", "SETUSER", "boss", "on", ">secret", "~*", "&*", "+@all"))
	upstream := fmt.Sprintf(`[redis]
host = '127.0.0.1'
port = %s
user = 'lockd-gateway'
password = 'secret'
[[redis.app]]
name = 'app'
password = 'secret'
[[guard]]
keys = 'stock:{id}'
lock = 'stock/{id}'`, port)
	return &database{port: port, gateway: startGateway(upstream, "redis://boss:secret@127.0.0.1:"+port)}
})

func openRedis(t *testing.T, port string) *redis.Client {
	client := redis.NewClient(&redis.Options{
		Addr: "127.0.0.1:" + port, Username: "app", Password: "secret",
		PoolSize: 1, DialTimeout: patience, ReadTimeout: patience,
	})
	t.Cleanup(func() { client.Close() })
	return client
}

func setting(keys ...string) func(context.Context, *redis.Conn) error {
	return func(ctx context.Context, conn *redis.Conn) error {
		return failure(conn.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
			for _, key := range keys {
				pipe.Incr(ctx, key)
			}
			return nil
		}))
	}
}

func TestRedisConnectionHasItsTicketsOnlyDuringTheWork(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	lock := must(connect(t).LockAll(ctx, []string{"stock/1", "stock/2"}))
	var used *redis.Conn
	expect(t, lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		used = conn
		return setting("stock:1", "stock:2")(ctx, conn)
	}))
	equal(t, lockd.RefusalOf(pool.Incr(ctx, "stock:1").Err()), lockd.ErrNoTicket)
	expect(t, used.Incr(ctx, "stock:1").Err(), redis.ErrClosed)
	equal(t, pool.Get(ctx, "stock:1").Val(), "1")
}

func TestStaleHolderIsRefusedByRedis(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	client, network := connectThrough(t, lockd.Config{})
	old := must(client.Lock(ctx, "stock/3"))
	err := lockd.FencedRedis(ctx, old, pool, func(_ context.Context, conn *redis.Conn) error {
		check(conn.Incr(ctx, "stock:3").Err())
		network.cut()
		check(breakLock("stock/3", "--now"))
		next := must(connect(t).Lock(ctx, "stock/3"))
		check(lockd.FencedRedis(ctx, next, openRedis(t, redisServer().gateway), setting("stock:3")))
		return conn.Incr(ctx, "stock:3").Err()
	})
	expect(t, err, lockd.ErrStale)
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	equal(t, pool.Get(ctx, "stock:3").Val(), "2")
}

func TestRedisWorkDoesNotRunWithoutAGateway(t *testing.T) {
	lock := must(connect(t).Lock(t.Context(), "stock/4"))
	err := lockd.FencedRedis(t.Context(), lock, openRedis(t, redisServer().port), nil)
	expect(t, err, lockd.ErrNoGateway)
	equal(t, strings.Contains(err.Error(), "lk1."), false)
}

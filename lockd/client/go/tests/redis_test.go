package tests

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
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
	run(command("redis-cli", "-p", port, "ACL", "SETUSER", "default", "off"))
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

func openRedis(t *testing.T, port string, changes ...func(*redis.Options)) *redis.Client {
	options := &redis.Options{
		Addr: "127.0.0.1:" + port, Username: "app", Password: "secret",
		PoolSize: 1, DialTimeout: patience, ReadTimeout: patience,
	}
	for _, change := range changes {
		change(options)
	}
	client := redis.NewClient(options)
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

// connectionOfBlock runs a block that increments a key, and returns the ID of its connection.
func connectionOfBlock(t *testing.T, lock *lockd.Lock, pool *redis.Client, key string) (id int64) {
	t.Helper()
	work := func(ctx context.Context, conn *redis.Conn) error {
		id = must(conn.ClientID(ctx).Result())
		return setting(key)(ctx, conn)
	}
	expect(t, lockd.FencedRedis(t.Context(), lock, pool, work))
	return id
}

func TestRedisConnectionDoesNotReturnToThePool(t *testing.T) {
	pool := openRedis(t, redisServer().gateway)
	id := connectionOfBlock(t, must(connect(t).Lock(t.Context(), "stock/5")), pool, "stock:5")
	equal(t, must(pool.ClientID(t.Context()).Result()) == id, false)
}

func TestRedisObjectsOfAnEarlierBlockCannotWriteDuringALaterOne(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	lock := must(connect(t).Lock(ctx, "stock/6"))
	var old *redis.Conn
	var pipe redis.Pipeliner
	expect(t, lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		old, pipe = conn, conn.Pipeline()
		return pipe.Incr(ctx, "stock:6").Err()
	}))
	expect(t, lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		expect(t, old.Incr(ctx, "stock:6").Err(), redis.ErrClosed)
		expect(t, failure(pipe.Exec(ctx)), redis.ErrClosed)
		old.Close()
		return conn.Incr(ctx, "stock:6").Err()
	}))
	equal(t, pool.Get(ctx, "stock:6").Val(), "1")
}

func TestRefusalBehindAnotherErrorOfAPipelineIsNoSuccess(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	lock := must(connect(t).Lock(ctx, "stock/7"))
	err := lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		pipe := conn.Pipeline()
		pipe.Get(ctx, "stock:7")
		pipe.Incr(ctx, "stock:8")
		expect(t, failure(pipe.Exec(ctx)), redis.Nil)
		return nil
	})
	expect(t, err, lockd.ErrNoTicket)
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
}

// A halfCloser dials connections that go-redis cannot check while they are idle, as with TLS.
type halfCloser struct {
	mu    sync.Mutex
	conns []*net.TCPConn
}

func (h *halfCloser) dial(ctx context.Context, kind, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, kind, address)
	if err != nil {
		return nil, err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.conns = append(h.conns, conn.(*net.TCPConn))
	return struct{ net.Conn }{conn}, nil
}

// end makes the gateway close all connections.
func (h *halfCloser) end() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, conn := range h.conns {
		conn.CloseWrite()
	}
}

func TestRedisBlockSkipsDeadIdleConnections(t *testing.T) {
	const idle = 6
	dialer, ctx := new(halfCloser), t.Context()
	pool := openRedis(t, redisServer().gateway, func(options *redis.Options) {
		options.PoolSize, options.Dialer = idle, dialer.dial
	})
	lock := must(connect(t).Lock(ctx, "stock/9"))
	var conns [idle]*redis.Conn
	for i := range conns {
		conns[i] = pool.Conn()
		check(conns[i].Ping(ctx).Err())
	}
	for _, conn := range conns {
		check(conn.Close())
	}
	equal(t, pool.PoolStats().IdleConns, idle)

	dialer.end()
	connectionOfBlock(t, lock, pool, "stock:9")
	equal(t, pool.Get(ctx, "stock:9").Val(), "1")
}

func TestRedisConnectionDoesNotReconnectInsideABlock(t *testing.T) {
	dialer, ctx := new(halfCloser), t.Context()
	pool := openRedis(t, redisServer().gateway, func(o *redis.Options) { o.Dialer = dialer.dial })
	lock := must(connect(t).Lock(ctx, "stock/10"))
	err := lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		dialer.end()
		return conn.Incr(ctx, "stock:10").Err()
	})
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	equal(t, len(dialer.conns), 1)
}

func TestRedisBlockDoesNotRetryANewConnectionThatBreaks(t *testing.T) {
	dialer := new(halfCloser)
	pool := openRedis(t, redisServer().gateway, func(options *redis.Options) {
		options.MaxRetries = -1
		options.Dialer = func(ctx context.Context, kind, address string) (net.Conn, error) {
			defer dialer.end()
			return dialer.dial(ctx, kind, address)
		}
	})
	err := lockd.FencedRedis(t.Context(), must(connect(t).Lock(t.Context(), "stock/11")), pool, nil)
	equal(t, lockd.OutcomeOf(err), lockd.RolledBack)
	equal(t, len(dialer.conns), 1)
}

func TestRedisCommandWhoseAnswerIsLostIsNotRepeated(t *testing.T) {
	var isLossy atomic.Bool
	pool := openRedis(t, redisServer().gateway, func(options *redis.Options) {
		options.Dialer = func(ctx context.Context, kind, address string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, kind, address)
			return lossyConn{conn, func() bool { return isLossy.Swap(false) && conn.Close() == nil }}, err
		}
	})
	ctx := t.Context()
	lock := must(connect(t).Lock(ctx, "stock/12"))
	err := lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		isLossy.Store(true)
		return conn.Incr(ctx, "stock:12").Err()
	})
	equal(t, lockd.OutcomeOf(err), lockd.Unknown)
	equal(t, pool.Get(ctx, "stock:12").Val(), "1")
}

func TestRedisPipelineIsNotRepeatedAfterATransientErrorOfItsFirstCommand(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	lock := must(connect(t).Lock(ctx, "stock/13"))
	expect(t, lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		pipe := conn.Pipeline()
		pipe.Eval(ctx, "return redis.error_reply('LOADING the data set')", nil)
		pipe.Incr(ctx, "stock:13")
		cmds, err := pipe.Exec(ctx)
		contains(t, err, "LOADING")
		equal(t, len(cmds), 2)
		pipe.Get(ctx, "stock:13")
		pipe.Incr(ctx, "stock:13")
		return failure(pipe.Exec(ctx))
	}))
	equal(t, pool.Get(ctx, "stock:13").Val(), "2")
}

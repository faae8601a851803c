package tests

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"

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

func TestRedisBlocksReuseAConnectionThatStaysInThePoolWithoutATicket(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	lock := must(connect(t).Lock(ctx, "stock/5"))
	first := connectionOfBlock(t, lock, pool, "stock:5")
	equal(t, connectionOfBlock(t, lock, pool, "stock:5"), first)
	equal(t, lockd.RefusalOf(pool.Incr(ctx, "stock:5").Err()), lockd.ErrNoTicket)
	equal(t, pool.ClientID(ctx).Val(), first)

	connectionOfBlock(t, lock, pool, "stock:5")
	check(lock.Unlock(ctx))
	equal(t, pool.PoolStats().IdleConns, pool.PoolStats().TotalConns)
	equal(t, lockd.RefusalOf(pool.Incr(ctx, "stock:5").Err()), lockd.ErrNoTicket)
	equal(t, pool.Get(ctx, "stock:5").Val(), "3")
}

func TestRedisObjectsOfAnEarlierBlockCannotWriteDuringALaterOne(t *testing.T) {
	pool, ctx := openRedis(t, redisServer().gateway), t.Context()
	lock := must(connect(t).Lock(ctx, "stock/6"))
	var old *redis.Conn
	var pipe redis.Pipeliner
	var id int64
	expect(t, lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		old, pipe, id = conn, conn.Pipeline(), conn.ClientID(ctx).Val()
		return pipe.Incr(ctx, "stock:6").Err()
	}))
	expect(t, lockd.FencedRedis(ctx, lock, pool, func(ctx context.Context, conn *redis.Conn) error {
		equal(t, conn.ClientID(ctx).Val(), id)
		expect(t, old.Incr(ctx, "stock:6").Err(), redis.ErrClosed)
		expect(t, failure(pipe.Exec(ctx)), redis.ErrClosed)
		old.Close()
		return conn.Incr(ctx, "stock:6").Err()
	}))
	equal(t, pool.Get(ctx, "stock:6").Val(), "1")
}

// A redisHook runs before each single command, and may fail it.
type redisHook func(redis.Cmder) error

func (redisHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (redisHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (h redisHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		if err := h(cmd); err != nil {
			return err
		}
		return next(ctx, cmd)
	}
}

func isClearing(cmd redis.Cmder) bool { return cmd.Name() == "fence" && len(cmd.Args()) == 2 }

func TestRedisConnectionIsClosedUnlessItIsKnownToBeClean(t *testing.T) {
	ctx, refused := t.Context(), errors.New("refused by the test")
	lock := must(connect(t).Lock(ctx, "stock/7"))
	blocks := map[string]func(*redis.Conn) error{
		"SELECT":  func(conn *redis.Conn) error { return conn.Select(ctx, 1).Err() },
		"WATCH":   func(conn *redis.Conn) error { return conn.Do(ctx, "WATCH", "stock:7").Err() },
		"MULTI":   func(conn *redis.Conn) error { return conn.Do(ctx, "MULTI").Err() },
		"SETNAME": func(conn *redis.Conn) error { return conn.ClientSetName(ctx, "mine").Err() },
		"HELLO":   func(conn *redis.Conn) error { return conn.Do(ctx, "HELLO", 2).Err() },
		"pipelined SELECT": func(conn *redis.Conn) error {
			pipe := conn.TxPipeline()
			pipe.Select(ctx, 1)
			return failure(pipe.Exec(ctx))
		},
		"error": func(*redis.Conn) error { return refused },
		"failed clearing": func(conn *redis.Conn) error {
			conn.AddHook(redisHook(func(redis.Cmder) error { return refused }))
			return nil
		},
		"command in flight": func(conn *redis.Conn) error {
			begun := make(chan struct{})
			conn.AddHook(redisHook(func(cmd redis.Cmder) error {
				if cmd.Name() == "blpop" {
					close(begun)
					<-ctx.Done()
				}
				return nil
			}))
			go conn.BLPop(ctx, 0, "stock:7")
			<-begun
			return nil
		},
	}
	for name, block := range blocks {
		t.Run(name, func(t *testing.T) {
			pool := openRedis(t, redisServer().gateway)
			id := connectionOfBlock(t, lock, pool, "stock:7")
			err := lockd.FencedRedis(ctx, lock, pool, func(_ context.Context, conn *redis.Conn) error {
				equal(t, conn.ClientID(ctx).Val(), id)
				return block(conn)
			})
			equal(t, err != nil, name == "error")
			equal(t, must(pool.ClientID(ctx).Result()) == id, false)
		})
	}
}

func TestRedisBlockStopsWaitingForTheClearingWhenItsContextEnds(t *testing.T) {
	pool, stalled := openRedis(t, redisServer().gateway), make(chan struct{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	pool.AddHook(redisHook(func(cmd redis.Cmder) error {
		if isClearing(cmd) {
			cancel()
			<-stalled
			return errors.New("refused by the test")
		}
		return nil
	}))
	lock := must(connect(t).Lock(ctx, "stock/8"))
	expect(t, lockd.FencedRedis(ctx, lock, pool, setting("stock:8")))
	expect(t, ctx.Err(), context.Canceled)
	equal(t, pool.PoolStats().IdleConns, 0)
	close(stalled)
	eventually(t, "the connection is closed", func() bool { return pool.PoolStats().TotalConns == 0 })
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

func TestRedisBlockSkipsTheDeadConnectionsOfEarlierConcurrentBlocks(t *testing.T) {
	const blocks = 6
	dialer, ctx := new(halfCloser), t.Context()
	pool := openRedis(t, redisServer().gateway, func(options *redis.Options) {
		options.PoolSize, options.Dialer = blocks, dialer.dial
		// Concurrent logins race in go-redis when it finds that the server lacks this feature.
		options.MaintNotificationsConfig = &maintnotifications.Config{Mode: "disabled"}
	})
	lock := must(connect(t).Lock(ctx, "stock/9"))
	var begun sync.WaitGroup
	begun.Add(blocks)
	work := func(ctx context.Context, conn *redis.Conn) error {
		begun.Done()
		begun.Wait()
		return conn.Incr(ctx, "stock:9").Err()
	}
	var results []<-chan error
	for range blocks {
		results = append(results, background(func() error {
			return lockd.FencedRedis(ctx, lock, pool, work)
		}))
	}
	for _, result := range results {
		expect(t, receive(t, result))
	}
	equal(t, pool.PoolStats().IdleConns, blocks)

	dialer.end()
	connectionOfBlock(t, lock, pool, "stock:9")
	equal(t, pool.Get(ctx, "stock:9").Val(), fmt.Sprint(blocks+1))
}

func TestRedisConnectionDoesNotReconnectInsideABlock(t *testing.T) {
	dialer, ctx := new(halfCloser), t.Context()
	pool := openRedis(t, redisServer().gateway, func(o *redis.Options) { o.Dialer = dialer.dial })
	lock := must(connect(t).Lock(ctx, "stock/10"))
	connectionOfBlock(t, lock, pool, "stock:10")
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

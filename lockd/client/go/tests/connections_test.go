package tests

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"lockd.invalid/lockd"
)

func TestHolderAndWaiterSurviveTheLossOfTheLeader(t *testing.T) {
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGSTOP} {
		t.Run(signal.String(), func(t *testing.T) {
			c := ownCell(t)
			// The long TTL shows that the client notices the loss of the leader without waiting for a failed
			// renewal.
			holder := c.connect(t, lockd.Config{TTL: time.Hour})
			other := c.connect(t, lockd.Config{})
			lock := must(holder.Lock(t.Context(), "a"))
			waiter := background(func() error { return failure(other.Lock(t.Context(), "a")) })
			c.awaitWaiters(t, "a", 1)
			leader, _ := c.find(t, "leader")
			check(leader.Process.Signal(signal))

			expect(t, failure(holder.TryLock(t.Context(), "b")))
			equal(t, len(waiter), 0)
			expect(t, lock.Unlock(t.Context()))
			expect(t, receive(t, waiter))
		})
	}
}

func TestOneForwardedPortToAFollowerIsEnoughThroughAFailover(t *testing.T) {
	c := ownCell(t)
	_, follower := c.find(t, "follower")
	port := must(net.Listen("tcp", "127.0.0.1:0"))
	defer port.Close()
	go forward(port, "tcp", follower)
	client := c.connect(t, lockd.Config{
		File: c.edited("nodes", fmt.Sprintf("[%q]", port.Addr())),
		Dial: func(ctx context.Context, kind, address string) (net.Conn, error) {
			if address != port.Addr().String() {
				<-ctx.Done() // like a firewall that drops packets
				return nil, ctx.Err()
			}
			return net.Dial(kind, address)
		},
	})
	lock := must(client.Lock(t.Context(), "a"))
	leader, address := c.find(t, "leader")
	if address != follower { // an election on a busy machine may have moved the lead
		leader.stop(syscall.SIGKILL)
	}
	expect(t, lock.Unlock(t.Context()))
	client.Close()
}

func TestRenewalsMoveTheDeadline(t *testing.T) {
	client := sharedCell().connect(t, lockd.Config{TTL: 6 * time.Second})
	lock := must(client.Lock(t.Context(), t.Name()))
	first := lock.Deadline()
	equal(t, time.Until(first) < 5400*time.Millisecond, true)
	eventually(t, "the deadline moves", func() bool {
		return lock.Deadline().Sub(first) > time.Second
	})
	expect(t, lock.Unlock(t.Context()))
}

func TestCutOffHolderGivesUpBeforeTheNextGrantAndRecovers(t *testing.T) {
	client, network := connectThrough(t, lockd.Config{TTL: 2 * time.Second})
	lock := must(client.Lock(t.Context(), t.Name()))
	done := lock.Context().Done()
	network.cut()
	next := must(connect(t).Lock(t.Context(), t.Name()))
	equal(t, lock.Deadline().Before(time.Now()), true)
	equal(t, isClosed(done), true)
	expect(t, lock.Unlock(t.Context()), lockd.ErrLost)

	network.mend()
	expect(t, next.Unlock(t.Context()))
	equal(t, must(client.Lock(t.Context(), t.Name())).Token() > next.Token(), true)
}

func TestWaiterWhoseSessionExpiresQueuesAgain(t *testing.T) {
	lock := must(connect(t).Lock(t.Context(), t.Name()))
	client, network := connectThrough(t, lockd.Config{TTL: 2 * time.Second})
	waiter := background(func() error { return failure(client.Lock(t.Context(), t.Name())) })
	sharedCell().awaitWaiters(t, t.Name(), 1)
	network.cut()
	sharedCell().awaitWaiters(t, t.Name(), 0)
	network.mend()
	expect(t, lock.Unlock(t.Context()))
	expect(t, receive(t, waiter))
}

func TestThawedProcessGetsItsNextLockAtTheFirstTry(t *testing.T) {
	var all sync.WaitGroup
	client := connect(t)
	for i := range 6 {
		all.Go(func() {
			name := fmt.Sprint(t.Name(), i)
			cmd := role("function", sharedCell().config("client"), name)
			input := must(cmd.StdinPipe())
			function := start(cmd, syscall.SIGKILL)
			function.await("waiting")
			check(function.Process.Signal(syscall.SIGSTOP))
			must(client.Lock(t.Context(), name)) // granted when the session has expired
			check(errors.Join(input.Close(), function.Process.Signal(syscall.SIGCONT)))
			if result := function.await(`result: (.*)\n`); result != "<nil>" {
				t.Error(result)
			}
		})
	}
	all.Wait()
}

func TestAcquisitionInFlightOutlastsTheEndOfItsSession(t *testing.T) {
	client, network := connectThrough(t, lockd.Config{TTL: time.Second})
	witness := must(client.Lock(t.Context(), t.Name()))
	network.cut()
	result := background(func() error { return failure(client.TryLock(t.Context(), t.Name()+"/2")) })
	receive(t, witness.Context().Done())
	network.mend()
	expect(t, receive(t, result))
}

// playFunction asks for a free lock when its input ends.
func playFunction() {
	ctx := context.Background()
	client := must(lockd.Config{File: os.Args[1], TTL: time.Second, Timeout: patience}.Connect(ctx))
	must(client.Lock(ctx, os.Args[2]))
	fmt.Println("waiting")
	os.Stdin.Read(make([]byte, 1))
	fmt.Println("result:", failure(client.TryLock(ctx, os.Args[2]+"/next")))
}

func TestUnlockIsNotConfirmedWithoutTheCell(t *testing.T) {
	client, network := connectThrough(t, lockd.Config{})
	lock := must(client.Lock(t.Context(), t.Name()))
	network.cut()
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	expect(t, lock.Unlock(ctx), context.DeadlineExceeded)
	network.mend()
	expect(t, lock.Unlock(t.Context()))
}

func TestCloseIsConfirmedOnTheNextConnectionIfItsAnswerIsLost(t *testing.T) {
	var generation atomic.Int32
	dial := func(ctx context.Context, kind, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, kind, address)
		own := generation.Load()
		return lossyConn{conn, func() bool { return generation.Load() != own }}, err
	}
	client := sharedCell().connect(t, lockd.Config{Dial: dial})
	must(client.Lock(t.Context(), t.Name()))
	generation.Add(1)
	expect(t, client.Close())
	expect(t, failure(connect(t).TryLock(t.Context(), t.Name())))
}

// A lossyConn discards the bytes that arrive while loses returns true.
type lossyConn struct {
	net.Conn
	loses func() bool
}

func (c lossyConn) Read(buffer []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(buffer); err != nil || !c.loses() {
			return n, err
		}
	}
}

func TestUnlockWithTheLocksOwnContextIsConfirmed(t *testing.T) {
	lock := must(connect(t).Lock(t.Context(), t.Name()))
	ctx, cancel := context.WithCancel(lock.Context())
	defer cancel()
	expect(t, lock.Unlock(ctx))
}

func TestUnlockReportsALossEvenIfItsContextHasEnded(t *testing.T) {
	client, network := connectThrough(t, lockd.Config{})
	lock := must(client.Lock(t.Context(), t.Name()))
	expect(t, breakLock(t.Name(), "--now"))
	receive(t, lock.Context().Done())
	network.cut()
	defer network.mend()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	expect(t, lock.Unlock(ctx), lockd.ErrLost)
}

func TestPortOfAnotherServerIsReported(t *testing.T) {
	port := must(net.Listen("tcp", "127.0.0.1:0"))
	defer port.Close()
	go func() {
		for conn, err := port.Accept(); err == nil; conn, err = port.Accept() {
			conn.Close()
		}
	}()
	file := sharedCell().edited("nodes", fmt.Sprintf("[%q]", port.Addr()))
	eventually(t, "the error names the cause", func() bool {
		_, err := lockd.Config{File: file, Timeout: time.Second}.Connect(t.Context())
		expect(t, err, lockd.ErrUnavailable)
		return strings.Contains(err.Error(), "not a node's port")
	})
}

func TestRequestsAndQueriesBeyondTheQuotaAreRepeated(t *testing.T) {
	client := ownCell(t, "[quota]", "requests_per_second = 20").connect(t, lockd.Config{})
	var calls []<-chan error
	for i := range 30 {
		calls = append(calls, background(func() error {
			lock := must(client.TryLock(t.Context(), fmt.Sprint(i)))
			return failure(client.Leader(t.Context(), lock.Name()))
		}))
	}
	for _, call := range calls {
		expect(t, receive(t, call))
	}
}

func TestUnreachableCellIsReportedWithItsAddress(t *testing.T) {
	address := "127.0.0.1:" + freePort()
	file := sharedCell().edited("nodes", fmt.Sprintf("[%q]", address))
	_, err := lockd.Config{File: file, Timeout: 2 * time.Second}.Connect(t.Context())
	expect(t, err, lockd.ErrUnavailable)
	contains(t, err, address)
}

func TestIdentityInTheEnvironmentNeedsNoFiles(t *testing.T) {
	export := command("lockd", "client", "export", "--config", sharedCell().config("client"))
	t.Setenv("LOCKD_IDENTITY", run(export))
	client := must(lockd.Config{Timeout: patience}.Connect(t.Context()))
	expect(t, failure(client.Lock(t.Context(), t.Name())))
	expect(t, client.Close())
}

func TestOtherCellsAreRefusedWithTheReason(t *testing.T) {
	c, other := sharedCell(), directory()+"/cell"
	run(command("lockd", "init", other))
	stranger := c.edited("certificate", fmt.Sprintf("%q", other+"/client/cert.pem"))
	text := string(must(os.ReadFile(stranger)))
	text = strings.Replace(text, "key.pem", other+"/client/key.pem", 1)
	check(os.WriteFile(stranger, []byte(text), 0o600))
	for file, want := range map[string]string{
		c.edited("cell", `"`+strings.Repeat("7", 32)+`"`):  "cell",
		c.edited("ca", fmt.Sprintf("%q", other+"/ca.pem")): "check `ca`",
		stranger: "check `certificate`",
	} {
		_, err := lockd.Config{File: file, Timeout: patience}.Connect(t.Context())
		expect(t, err, lockd.ErrRefused)
		contains(t, err, want)
	}

	prefix := "[]\n[[prefix]]\nnames = 'b/'\nclient_config = '" + other + "/client/client.toml'"
	export := command("lockd", "client", "export", "--config", c.edited("ticket_keys", prefix))
	t.Setenv("LOCKD_IDENTITY", run(export))
	contains(t, failure(lockd.Connect(t.Context())), "supports one cell")
}

func TestRevokedClientIsRefusedUntilItsFilesAreReplaced(t *testing.T) {
	c, ctx := ownCell(t), t.Context()
	add := func() {
		run(command("lockd", "client", "add", c.directory, "shop",
			"--lock", "shop/%", "--read", "shop/%"))
	}
	add()
	client := c.connect(t, lockd.Config{File: c.config("shop"), TTL: 2 * time.Second})
	contains(t, failure(client.Lock(ctx, "other")), "no right")
	expect(t, failure(client.Leader(ctx, "other")), lockd.ErrRefused)
	lock := must(client.Lock(ctx, "shop/1"))

	c.revoke("shop")
	receive(t, lock.Context().Done())
	eventually(t, "the client is refused", func() bool {
		return errors.Is(failure(client.TryLock(ctx, "shop/2")), lockd.ErrRefused)
	})

	check(os.RemoveAll(c.directory + "/shop"))
	add()
	eventually(t, "the new certificate is used", func() bool {
		return failure(client.TryLock(ctx, "shop/3")) == nil
	})
}

func TestHolderAndWaiterAreToldOfTheirRevocation(t *testing.T) {
	c, ctx := ownCell(t), t.Context()
	ended, cancel := context.WithCancel(ctx)
	cancel()
	// A stall can end the lease before the nodes refuse the client. Such a round proves nothing,
	// so it is repeated with a longer TTL.
	for ttl := 4 * time.Second; ttl < patience; ttl *= 2 {
		name := fmt.Sprint("shop-", ttl.Milliseconds())
		run(command("lockd", "client", "add", c.directory, name))
		client := c.connect(t, lockd.Config{File: c.config(name), TTL: ttl})
		lock := must(client.Lock(ctx, name))
		must(c.connect(t, lockd.Config{}).Lock(ctx, name+"/busy"))
		waiter := background(func() error { return failure(client.Lock(ctx, name+"/busy")) })
		c.awaitWaiters(t, name+"/busy", 1)

		c.revoke(name)
		eventually(t, "an interrupted call reports the refusal", func() bool {
			err := failure(client.Lock(ended, name))
			return errors.Is(err, lockd.ErrRefused) && errors.Is(err, context.Canceled)
		})
		if lock.Err() != nil {
			continue
		}
		receive(t, lock.Context().Done())
		for _, err := range []error{context.Cause(lock.Context()), lock.Err(), lock.Unlock(ctx)} {
			expect(t, err, lockd.ErrLost, lockd.ErrRefused)
			contains(t, err, "revoked")
		}
		err := receive(t, waiter)
		expect(t, err, lockd.ErrRefused)
		contains(t, err, "revoked")
		return
	}
	t.Fatal("no lease lasted until the nodes refused the client")
}

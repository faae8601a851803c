//go:build linux

// Chaos-worker is a client process for `loadtest chaos`, with the flags, input and history of
// loadtest/src/chaos/worker.rs.
//
// Its tasks are careless on purpose. They write without checking that they still hold the lock,
// and sometimes again after releasing it, so that the gateway has to refuse.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"lockd.invalid/lockd"
)

const (
	afterTrouble  = 30 * time.Millisecond
	patience      = 2 * time.Second // with the gateway
	maxThink      = 12 * time.Millisecond
	maxImpatience = 60 * time.Millisecond
	maxBodyBytes  = 64 << 10
)

// The locks that the tasks compete for. The first one guards the record behind the gateway.
var locks = []string{"orders/42", "chaos/1", "chaos/2", "chaos/3"}

func main() {
	var config lockd.Config
	flag.StringVar(&config.File, "config", "", "client.toml of the cell")
	flag.DurationVar(&config.TTL, "ttl", 0, "TTL of the sessions")
	path := flag.String("history", "", "the file for calls and answers")
	tasks := flag.Int("tasks", 1, "number of tasks, each with a session")
	hold := flag.Bool("hold", false, "run the holders of loadtest chaos --holders")
	flag.Parse()
	if *hold {
		serveHolders()
		return
	}

	input := bufio.NewScanner(os.Stdin)
	var target struct{ Store struct{ Address, Key string } }
	if !input.Scan() || json.Unmarshal(input.Bytes(), &target) != nil || target.Store.Key == "" {
		log.Fatal("the first line of input must name a key of the gateway's embedded store")
	}
	history, err := os.Create(*path)
	if err != nil {
		log.Fatal(err)
	}
	var finishing atomic.Bool
	var served, running sync.WaitGroup
	served.Add(*tasks)
	for number := range *tasks {
		t := &task{number: number, history: history}
		t.url = "http://" + target.Store.Address + "/kv/" + target.Store.Key
		t.http = &http.Client{Timeout: patience, Transport: &http.Transport{}}
		running.Go(func() { t.run(config, &finishing, sync.OnceFunc(served.Done)) })
	}
	go func() {
		served.Wait()
		fmt.Println("ready")
	}()
	input.Scan() // "finish", or the end of the input
	finishing.Store(true)
	running.Wait()
	fmt.Println("finished")
}

type task struct {
	number  int
	history *os.File
	url     string
	http    *http.Client
}

func (t *task) run(config lockd.Config, finishing *atomic.Bool, served func()) {
	client, err := config.Connect(context.Background())
	for ; err != nil; client, err = config.Connect(context.Background()) {
		time.Sleep(afterTrouble)
	}
	defer client.Close()
	for {
		// A task's last cycle takes the lock that guards the record, so that the cycle tests the gateway
		// too.
		last, index := finishing.Load(), 0
		if !last && rand.N(10) >= 6 {
			index = 1 + rand.N(len(locks)-1)
		}
		if !t.cycle(client, index, last || rand.N(20) > 0) {
			time.Sleep(afterTrouble)
			continue
		}
		if served(); last {
			return
		}
	}
}

// cycle acquires a lock, works under it and releases it. It reports whether every step succeeded.
func (t *task) cycle(client *lockd.Client, index int, patient bool) bool {
	t.note("asks", "lock", index)
	ctx := context.Background()
	if !patient {
		var cancel func()
		ctx, cancel = context.WithTimeout(ctx, rand.N(maxImpatience))
		defer cancel()
	}
	lock, err := client.Lock(ctx, locks[index])
	if err != nil {
		t.note("gives_up")
		return false
	}
	t.note("granted", "token", lock.Token(), "until", until(lock))
	written := index != 0 || t.write(lock, true)
	time.Sleep(rand.N(maxThink))
	if index == 0 {
		t.write(lock, true)
		t.read()
	}
	t.note("lets_go", "until", until(lock))
	err = lock.Unlock(context.Background())
	if err != nil && !errors.Is(err, lockd.ErrNotHeld) {
		t.note("gives_up")
		return false
	}
	t.note("released", "held", err == nil)
	if index == 0 && rand.N(4) == 0 {
		time.Sleep(rand.N(maxThink))
		t.write(lock, false)
	}
	return written && err == nil
}

// write stores the lock's token in the record, and reports whether that took effect.
func (t *task) write(lock *lockd.Lock, held bool) bool {
	t.note("writes", "token", lock.Token())
	body, ok := t.exchange(http.MethodPut, lock.Ticket(), fmt.Sprint(lock.Token()))
	var problem struct{ Code string }
	switch {
	case ok:
		t.note("written", "token", lock.Token())
	case json.Unmarshal(body, &problem) != nil || problem.Code != "FN001":
		t.note("no_answer")
	case held:
		t.note("refused", "token", lock.Token(), "until", until(lock))
	default:
		t.note("refused", "token", lock.Token(), "until", 0)
	}
	return ok
}

func (t *task) read() {
	t.note("reads")
	body, ok := t.exchange(http.MethodGet, "", "")
	if token, err := strconv.ParseUint(string(body), 10, 64); ok && err == nil {
		t.note("saw", "token", token)
	} else {
		t.note("no_answer")
	}
}

func (t *task) exchange(method, ticket, value string) (body []byte, ok bool) {
	request, err := http.NewRequest(method, t.url, strings.NewReader(value))
	if err != nil {
		log.Fatal(err)
	}
	if ticket != "" {
		request.Header.Set("Fencing-Token", ticket)
	}
	response, err := t.http.Do(request)
	if err != nil {
		return nil, false
	}
	defer response.Body.Close()
	body, err = io.ReadAll(io.LimitReader(response.Body, maxBodyBytes))
	return body, err == nil && response.StatusCode/100 == 2
}

// note appends an event with one write, so that a killed process leaves only whole lines.
func (t *task) note(event string, fields ...any) {
	line := fmt.Sprintf(`{"at":%d,"task":%d,"event":%q`, bootTime(), t.number, event)
	for i := 0; i < len(fields); i += 2 {
		line += fmt.Sprintf(",%q:%v", fields[i], fields[i+1])
	}
	if _, err := t.history.WriteString(line + "}\n"); err != nil {
		log.Fatal(err)
	}
}

// until returns the lock's deadline on the boot-time clock. It repeats the conversion if the
// process was paused between reading the two clocks.
func until(lock *lockd.Lock) int64 {
	for deadline := lock.Deadline(); ; {
		before := bootTime()
		left := time.Until(deadline)
		if bootTime()-before < int64(time.Millisecond) {
			return before + int64(left)
		}
	}
}

// bootTime reads CLOCK_BOOTTIME, which all processes of a chaos run share, in nanoseconds.
func bootTime() int64 {
	const clockBoottime = 7
	var now syscall.Timespec
	syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0)
	return now.Nano()
}

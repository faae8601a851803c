//go:build linux

package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"lockd.invalid/lockd"
)

const (
	acquireWithin = 10 * time.Second
	sampleEvery   = 100 * time.Millisecond
)

// A holder is a client with the default settings and one lock.
type holder struct {
	client  *lockd.Client
	leastMs atomic.Int64 // the least time that the lease has had left, or 0 after a loss
}

type holders []*holder

// serveHolders answers the commands of `loadtest chaos --holders`, which loadtest/README.md lists.
func serveHolders() {
	var all holders
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		answer, err := all.execute(strings.SplitN(input.Text(), " ", 3))
		if err != nil {
			answer = strings.ReplaceAll(err.Error(), "\n", " ")
		}
		fmt.Println(answer)
	}
}

func (all *holders) execute(words []string) (string, error) {
	switch {
	case words[0] == "hold" && len(words) == 3:
		return "ok", all.hold(words[1], lockd.Config{File: words[2]})
	case words[0] == "acquire" && len(words) == 2 && len(*all) > 0:
		ctx, cancel := context.WithTimeout(context.Background(), acquireWithin)
		defer cancel()
		_, err := (*all)[0].client.Lock(ctx, words[1])
		return "ok", err
	case words[0] == "leases":
		var leases []string
		for _, h := range *all {
			leases = append(leases, fmt.Sprint(h.leastMs.Load()))
		}
		return strings.Join(leases, " "), nil
	case words[0] == "close":
		for _, h := range *all {
			h.client.Close()
		}
		*all = nil
		return "ok", nil
	}
	return "", fmt.Errorf("unexpected command: %q", words)
}

func (all *holders) hold(name string, config lockd.Config) error {
	client, err := config.Connect(context.Background())
	if err != nil {
		return err
	}
	lock, err := client.Lock(context.Background(), name)
	if err != nil {
		return err
	}
	left := func() int64 { return max(0, time.Until(lock.Deadline()).Milliseconds()) }
	h := &holder{client: client}
	h.leastMs.Store(left())
	*all = append(*all, h)
	go func() {
		for ; lock.Err() == nil; time.Sleep(sampleEvery) {
			h.leastMs.Store(min(h.leastMs.Load(), left()))
		}
		h.leastMs.Store(0)
	}()
	return nil
}

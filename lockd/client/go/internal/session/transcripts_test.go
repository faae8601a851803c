package session

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"lockd.invalid/lockd/internal/wire"
)

// TestTranscripts replays the behaviour of the Rust session core. lockd/PROTOCOL.md has the format.
func TestTranscripts(t *testing.T) {
	files, _ := filepath.Glob("../../../../session/transcripts/*.txt")
	if len(files) == 0 {
		t.Fatal("no transcripts: run this test in a checkout of the whole repository")
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			replay(t, string(must(os.ReadFile(file))))
		})
	}
}

func replay(t *testing.T, transcript string) {
	var s *Session
	var sends, others []string
	for i, line := range strings.Split(transcript, "\n") {
		words := strings.Split(line, " ")
		switch words[0] {
		case "", "#":
		case "session":
			s = New(Options{
				Nonce: wire.Nonce(must(hex.DecodeString(words[1]))),
				TTL:   millis(words[2]), Lease: millis(words[3]), Interval: millis(words[4]),
				Description: words[5],
			})
		case "at":
			apply(s, millis(words[1]), words[2], words[3:])
		case "send":
			sends = append(sends, line)
		case "deadline":
			got, want := outputs(s), slices.Concat(sends, others, []string{line})
			if !slices.Equal(got, want) {
				t.Fatalf("step that ends in line %d:\n got %q\nwant %q", i+1, got, want)
			}
			sends, others = nil, nil
		default:
			others = append(others, line)
		}
	}
}

func apply(s *Session, now Time, input string, words []string) {
	switch input {
	case "connected":
		s.Connected(now)
	case "disconnected":
		s.Disconnected(now)
	case "tick":
		s.Tick(now)
	case "receive":
		s.Receive(now, must(wire.Decode(must(hex.DecodeString(words[0])))))
	case "acquire":
		s.Acquire(now, ID(number(words[0])), parseAcquire(words[1:]))
	case "cancel":
		s.Cancel(now, ID(number(words[0])))
	case "release":
		s.Release(now, ID(number(words[0])))
	case "close":
		s.Close(now)
	default:
		panic("unknown input " + input)
	}
}

func parseAcquire(words []string) *wire.Acquire {
	kind := slices.Index([]string{"one", "all", "any"}, words[0])
	a := &wire.Acquire{Kind: wire.Kind(kind), Ticket: words[2] == "ticket"}
	if words[1] == "forever" {
		a.Wait = wire.Forever
	} else if words[1] != "try" {
		a.Wait = millis(words[1])
	}
	for _, word := range words[3:] {
		lock, mode, _ := strings.CutLast(word, ":")
		want := wire.Want{Lock: lock, Shared: mode == "shared"}
		if !want.Shared && mode != "exclusive" {
			want.Permits = uint32(number(mode))
		}
		a.Wants = append(a.Wants, want)
	}
	return a
}

func outputs(s *Session) (lines []string) {
	frames, events := s.Drain()
	for _, frame := range frames {
		lines = append(lines, fmt.Sprintf("send %x", frame))
	}
	for _, event := range events {
		if event.Kind != Usable {
			lines = append(lines, describe(event))
		}
	}
	if deadline, usable := s.Deadline(); usable {
		return append(lines, fmt.Sprint("deadline ", deadline.Milliseconds()))
	}
	return append(lines, "deadline none")
}

func describe(event Event) string {
	line := map[Kind]string{
		Granted: "granted", Denied: "denied", Released: "released", NotHeld: "not-held",
		Broken: "broken", LeaseRanOut: "ended lease", EndedByCell: "ended cell",
		Closed: "ended closed", NotOpened: "ended refused",
	}[event.Kind]
	if event.ID != 0 {
		line += fmt.Sprint(" ", event.ID)
	}
	for _, g := range event.Frame.Grants {
		line += fmt.Sprintf(" %d:%d:%d:%s", g.Want, g.Token, g.Slot, cmp.Or(g.Ticket, "-"))
	}
	if event.Kind == Denied && event.Frame.Tag == wire.RequestRefused {
		line += fmt.Sprint(" refused:", event.Frame.Code)
	} else if event.Kind == Denied {
		why := map[wire.Outcome]string{
			wire.NotAvailable: " not-available", wire.TimedOut: " timed-out",
		}
		line += cmp.Or(why[event.Frame.Outcome], " over")
	}
	return line
}

func number(word string) uint64 { return must(strconv.ParseUint(word, 10, 64)) }

func millis(word string) Time { return Time(number(word)) * time.Millisecond }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

package expiry

import (
	"testing"
	"time"

	"lockd.invalid/lockd/internal/wire"
)

func sent(q *Queue, now time.Duration) int {
	frames, _ := q.Drain(now)
	return len(frames)
}

func TestQueryIsRepeatedUntilTheSessionEndsOrTheCellRefuses(t *testing.T) {
	const notYet, ended, busy, noRight = "\x0a\x00", "\x0a\x01", "\x04\x13", "\x04\x14"
	for answer, want := range map[string]int{notYet: 1, ended: 0, busy: 1, noRight: 0} {
		q := new(Queue)
		q.Add(0, 7, 1, time.Minute)
		frame, err := wire.Decode([]byte("\x09\x01" + answer + "\x00"))
		if err != nil || sent(q, 0) != 1 || sent(q, time.Second) != 0 {
			t.Fatal("not sent exactly once", err)
		}
		if q.Receive(time.Second, frame); sent(q, time.Second) != 0 || sent(q, 2*time.Second) != want {
			t.Errorf("wrong repeats after %x", answer)
		}
	}
}

func TestQueriesStopAfterOneTTLOfConnection(t *testing.T) {
	q := new(Queue)
	for id := range uint64(maxSessions + 1) {
		q.Add(0, id, id, 2*time.Second)
	}
	for i, want := range []int{maxSessions, maxSessions, 0} {
		now := time.Hour + time.Duration(i)*time.Second
		q.Advance(now, true)
		if q.Connected(); sent(q, now) != want {
			t.Errorf("wrong count after %d s", i)
		}
	}
}

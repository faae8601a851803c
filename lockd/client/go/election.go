// Leader election: the holder of a lock leads, and publishes a value as the lock's metadata.

package lockd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"lockd.invalid/lockd/internal/session"
	"lockd.invalid/lockd/internal/wire"
)

const (
	minCampaignDelay = 100 * time.Millisecond
	maxCampaignDelay = 10 * time.Second
	// A term of this length shows that the cause of earlier failures is gone.
	healthyTerm = time.Minute
	// From this number of consecutive failures on, each is logged as an error.
	repeatedFailures = 3
)

// RunAsLeader waits for the lock of this name, and calls lead while it holds the lock. value, such
// as this instance's address, is published for [Client.Leader].
//
// The context of lead ends with ctx or when the lock is lost, and lead must then return promptly.
// A leader that was paused can run beside its successor for a moment, so fence its writes.
// After a loss, and while the cell is unavailable, RunAsLeader campaigns again. Otherwise it steps
// down and returns the result of lead, or the error that ended the campaign. The context has
// the lock as from [Lock.Lend], so a wrapped pool refuses work that outlives the term. Start a
// shared goroutine with [WithoutLocks]. If lead succeeds and the release then finds a loss, the
// result is [ErrLost].
//
// One error of lead, as at a gateway's restart, therefore ends this instance's candidacy. A service
// calls RunAsLeader in a loop, as docs/clients/go.md shows.
//
// The delay before the next campaign doubles from 100 ms to 10 s, until a term lasts a minute.
// Repeated failures are logged as errors, to [Config.Logger] or else to [slog.Default].
func (c *Client) RunAsLeader(
	ctx context.Context, name string, value []byte, lead func(context.Context, *Lock) error,
) error {
	backoff, failures := newBackoff(minCampaignDelay, maxCampaignDelay), 0
	hasLed := false
	for {
		lock, err := c.Lock(ctx, name, Metadata(value))
		again, cause := errors.Is(err, ErrUnavailable), err
		if err == nil {
			begun := time.Now()
			hasLed = true
			again, err = c.term(ctx, lock, lead)
			if cause = lock.Err(); time.Since(begun) >= healthyTerm {
				backoff, failures = newBackoff(minCampaignDelay, maxCampaignDelay), 0
			}
		}
		if hasLed {
			err = withoutEvidence(err) // earlier work of this call may have committed
		}
		if !again || ctx.Err() != nil {
			return err
		}
		failures++
		delay := backoff.Next()
		c.reportCampaign(ctx, failures, "lock", name, "delay", delay, "error", cause)
		if !sleep(ctx, delay) {
			return fmt.Errorf("lockd: campaigning for %q: %w; last failure: %v", name, ctx.Err(), cause)
		}
	}
}

func (c *Client) reportCampaign(ctx context.Context, failures int, attributes ...any) {
	attributes = append(attributes, "failures", failures)
	if failures >= repeatedFailures {
		logger := cmp.Or(c.config.Logger, slog.Default())
		logger.ErrorContext(ctx, "lockd: RunAsLeader fails repeatedly", attributes...)
	} else if c.config.Logger != nil {
		c.config.Logger.WarnContext(ctx, "lockd: RunAsLeader campaigns again", attributes...)
	}
}

func (c *Client) term(
	ctx context.Context, lock *Lock, lead func(context.Context, *Lock) error,
) (lost bool, err error) {
	defer func() {
		// lead has finished, so another term would repeat its work. Report the loss instead.
		if unlocked := lock.unlockAfterWork(ctx); err == nil && !lost && errors.Is(unlocked, ErrLost) {
			err = unlocked
		}
	}()
	term, cancel := lock.bind(lock.Lend(ctx))
	defer cancel(nil)
	err = lead(term, lock)
	return errors.Is(lock.Err(), ErrLost), err
}

// A Leader is the winner of an election.
type Leader struct {
	Token uint64 // higher in each term
	Value []byte
}

// Leader asks the cell who holds the lock of this name. It returns [ErrNoLeader] if nobody does.
func (c *Client) Leader(ctx context.Context, name string) (Leader, error) {
	answer, err := c.holders(ctx, name, 1)
	if err != nil {
		return Leader{}, err
	}
	if len(answer.Holders) == 0 {
		return Leader{}, errorf(ErrNoLeader, "%q", name)
	}
	return Leader{answer.Holders[0].Token, answer.Holders[0].Metadata}, nil
}

// A query is repeated on each new connection until it is answered.
type query struct {
	frame  []byte
	answer chan wire.Frame
}

// holders asks for at most limit holders of a lock. The answer is linearizable.
func (c *Client) holders(ctx context.Context, name string, limit uint32) (wire.Frame, error) {
	err := checkName("a lock's name", name)
	var id uint64
	defer c.step(func(session.Time) { delete(c.queries, id) })
	answer, backoff := make(chan wire.Frame, 1), searchBackoff()
	due, timeout := time.After(0), time.After(c.config.Timeout)
	for err == nil {
		select {
		case <-due:
			c.step(func(now session.Time) {
				c.lastID++
				id = c.lastID
				c.queries[id] = query{wire.QueryLock(id, name, limit), answer}
				if c.link != nil {
					c.link.send(now, c.queries[id].frame)
				}
			})
		case frame := <-answer:
			if frame.Code == wire.AnswerLock {
				return frame, nil
			} else if due = time.After(backoff.Next()); !frame.Retry {
				err = errorf(ErrRefused, "the certificate gives no right to read %q: use a client "+
					"certificate that covers this lock", name)
			}
		case <-c.stopped:
			err = ErrClosed
		case <-ctx.Done():
			err = c.interrupted(ctx, fmt.Sprintf("asking about %q", name))
		case <-timeout:
			c.step(func(session.Time) { err = c.unavailable() })
		}
	}
	return wire.Frame{}, err
}

func (c *Client) answer(frame wire.Frame) {
	if query, ok := c.queries[frame.Number]; ok {
		query.answer <- frame
		delete(c.queries, frame.Number)
	}
}

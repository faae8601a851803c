// A small server whose contexts leak into background work, as in real applications.

package tests

import (
	"context"
	"database/sql"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"sync"
	"testing"

	"lockd.invalid/lockd"
)

const shopRequests = 60

// A shop writes three rows for each request: one that it awaits, one from a goroutine, and one
// through a batching writer that the first request starts.
type shop struct {
	t        *testing.T
	db       *sql.DB
	withLock func(ctx context.Context, name string, work blockWork) error
	base     int64

	startWriter sync.Once
	queue       chan int64
	unawaited   sync.WaitGroup
}

func (s *shop) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	id := int64(must(strconv.Atoi(r.URL.Path[1:])))
	work := func(ctx context.Context, _ *lockd.Lock) error {
		err, detached := s.insert(ctx, id), context.WithoutCancel(ctx)
		s.startWriter.Do(func() { s.unawaited.Go(func() { s.writeBatches(detached) }) })
		s.queue <- shopRequests + id
		s.unawaited.Go(func() { s.report(s.insert(detached, 2*shopRequests+id)) })
		return err
	}
	if id%2 == 0 {
		s.report(s.withLock(r.Context(), fmt.Sprint("shop/", s.base, "/", id%8), work))
	} else {
		s.report(work(r.Context(), nil))
	}
}

func (s *shop) writeBatches(ctx context.Context) {
	for first := range s.queue {
		rows := []int64{first}
		for len(s.queue) > 0 {
			rows = append(rows, <-s.queue)
		}
		s.report(s.insert(ctx, rows...))
	}
}

func (s *shop) insert(ctx context.Context, rows ...int64) error {
	text := "INSERT INTO plain_items VALUES "
	for _, row := range rows {
		text += fmt.Sprintf("(%d),", s.base+row)
	}
	return failure(s.db.ExecContext(ctx, text[:len(text)-1]))
}

func (s *shop) report(err error) {
	if err != nil {
		s.t.Error(err)
	}
}

// serve answers all requests, and returns the stored rows.
func (s *shop) serve(admin *sql.DB) []int {
	s.base, s.queue = lastRun.Add(1)*rowsPerRun, make(chan int64, shopRequests)
	s.db.SetMaxOpenConns(3)
	server := httptest.NewUnstartedServer(s)
	server.Config.BaseContext = func(net.Listener) context.Context { return unlocked }
	server.Start()
	defer server.Close()
	var requests []func()
	for id := range shopRequests {
		requests = append(requests, func() {
			must(server.Client().Get(fmt.Sprint(server.URL, "/", id))).Body.Close()
		})
	}
	requests[0]() // has a lock, and starts the writer
	inParallel(requests[1:])
	close(s.queue)
	s.unawaited.Wait()
	e := execution{interpreter: &interpreter{admin: admin}, table: "plain_items", base: s.base}
	return e.committedRows()
}

func TestServerWithBackgroundWritesStoresTheSameRowsWithAndWithoutLockd(t *testing.T) {
	forEachDriver(t, func(t *testing.T, j *job) {
		direct := &shop{t: t, db: openConnector(t, j.connector(j.port))}
		direct.withLock = func(ctx context.Context, _ string, work blockWork) error {
			return work(ctx, nil)
		}
		fenced := &shop{t: t, db: j.db}
		fenced.withLock = func(ctx context.Context, name string, work blockWork) error {
			return j.client.WithLock(ctx, name, work)
		}
		admin := j.open(t, j.admin)
		want := direct.serve(admin)
		equal(t, len(want), 3*shopRequests)
		equal(t, slices.Equal(fenced.serve(admin), want), true)
	})
}

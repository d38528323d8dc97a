package rdmatest

import (
	"bytes"
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// queryConn is a connection that supports queries, with the regions of a QueryExample added.
type queryConn struct {
	*connPair
	q  rdma.Querier
	ex *QueryExample
}

// newQueryConn opens a connection for testing queries. It returns false if the provider does not
// support queries.
func newQueryConn(t *testing.T, f Factory) (*queryConn, bool) {
	t.Helper()
	s := newEnv(t, f)
	d := s.domain("d")
	l := s.connect(d)
	q, ok := l.conn.(rdma.Querier)
	switch {
	case f.Query == nil && ok:
		t.Fatal("the connection implements rdma.Querier, but Factory.Query is nil")
	case f.Query == nil:
		t.Log("not applicable: the provider does not support queries")
		return nil, false
	case !ok:
		t.Fatalf("%T does not implement rdma.Querier, but Factory.Query is set", l.conn)
	}
	for id, content := range f.Query.Regions {
		m := s.memory(0, len(content))
		clear(m.Bytes())
		copy(m.Bytes(), content)
		l.addRegion(id, m, s.register(d, id, m))
	}
	return &queryConn{connPair: l, q: q, ex: f.Query}, true
}

// post posts a query and then overwrites the query buffer, to check that the provider does not
// retain it.
func (a *queryConn) post(query []byte, size int) *rdma.Batch {
	b := newBatch(rdma.Read{Dst: bytes.Repeat([]byte{0xc5}, size)})
	own := bytes.Clone(query)
	a.q.PostQuery(b, own)
	for i := range own {
		own[i] ^= 0xff
	}
	return b
}

func (a *queryConn) mustQuery() {
	a.tb.Helper()
	for _, size := range []int{len(a.ex.Want), len(a.ex.Want) + 100} {
		b := a.post(a.ex.Query, size)
		await(a.tb, b)
		require.NoError(a.tb, b.Err(), "query")
		r := b.Reads[0]
		if r.N != len(a.ex.Want) || !bytes.Equal(r.Dst[:r.N], a.ex.Want) {
			a.tb.Fatalf("query: got %d-byte response %x, want %x", r.N, r.Dst[:min(r.N, len(r.Dst))], a.ex.Want)
		}
		for i, c := range r.Dst[r.N:] {
			if c != 0xc5 {
				a.tb.Fatalf("query: byte %d past the end of the response was overwritten", i)
			}
		}
	}
}

func testQuery(t *testing.T, f Factory) {
	a, ok := newQueryConn(t, f)
	if !ok {
		return
	}
	a.mustQuery()
	if got := a.rig.Target.Stats().Queries; got == 0 {
		t.Fatal("Stats().Queries is 0 after queries")
	}
	b := a.post(a.ex.Query, len(a.ex.Want)-1)
	await(t, b)
	mustFail(t, "query with an oversized response", b.Err(), rdma.ErrExhausted)
	a.mustQuery() // the connection remains usable
	for _, bad := range a.ex.Bad {
		await(t, a.post(bad, 64)) // any result is acceptable
	}
	// Malformed queries may break the connection, but not the target.
	if again, ok := newQueryConn(t, f); ok {
		again.mustQuery()
	}
	if a.conn.Err() == nil {
		a.mustQuery()
	}
}

// testQueryKilled checks that in-flight queries complete exactly once when the connection is
// revoked.
func testQueryKilled(t *testing.T, f Factory) {
	a, ok := newQueryConn(t, f)
	if !ok {
		return
	}
	var wg sync.WaitGroup
	warm := make(chan struct{}, 4)
	for range 4 {
		wg.Go(func() {
			for i := 0; ; i++ {
				pair := []*rdma.Batch{a.post(a.ex.Query, len(a.ex.Want)), a.post(a.ex.Query, len(a.ex.Want))}
				for _, b := range pair {
					if !b.Wait(context.Background(), waitTimeout) {
						t.Errorf("query not complete after %v", waitTimeout)
						return
					}
				}
				if i == 5 {
					warm <- struct{}{}
				}
				if err := pair[1].Err(); err != nil {
					if !isAny(err, disconnectErrors) {
						t.Errorf("query ended with %q, want one of %v", err, disconnectErrors)
					}
					return
				}
				if !bytes.Equal(pair[1].Reads[0].Dst, a.ex.Want) {
					t.Error("query returned an incorrect response under load")
				}
			}
		})
	}
	for range 4 {
		<-warm
	}
	if err := a.ep.Close(); err != nil {
		t.Errorf("endpoint close: %v", err)
	}
	wg.Wait()
	b := a.post(a.ex.Query, len(a.ex.Want))
	await(t, b)
	mustFail(t, "query on a revoked connection", b.Err(), disconnectErrors...)
}

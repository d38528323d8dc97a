package clientsession

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

var unrestricted = auth.Principal{Unrestricted: true, Secure: true}

func testToken(id string) auth.Principal {
	return auth.Principal{Token: &meta.Token{Record: &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Id: id, Name: id}}}}
}

func requireReason(t *testing.T, err error, want kvdv1.ErrorDetail_Reason) *kvdv1.ErrorDetail {
	t.Helper()
	require.Equal(t, want, rpcerr.ReasonOf(err), "error: %v", err)
	return rpcerr.DetailOf(err)
}

// blockingEndpoint blocks in Close until its release channel is closed.
type blockingEndpoint struct {
	closing *sync.WaitGroup
	release chan struct{}
	done    chan struct{}
}

func (e *blockingEndpoint) Done() <-chan struct{} { return e.done }

func (e *blockingEndpoint) Close() error {
	e.closing.Done()
	<-e.release
	close(e.done)
	return nil
}

// Connections are closed in parallel, and awaitToken waits for all of them.
func TestAwaitToken(t *testing.T) {
	table := newSessionTable()
	s, err := table.open("x", unrestricted, &kvdv1.NamespaceInfo{}, "")
	require.NoError(t, err)
	var closing sync.WaitGroup
	release := make(chan struct{})
	var eps []*blockingEndpoint
	for range 3 {
		closing.Add(1)
		ep := &blockingEndpoint{closing: &closing, release: release, done: make(chan struct{})}
		require.NoError(t, s.reserve())
		require.True(t, s.add(ep))
		eps = append(eps, ep)
	}
	go table.close(s)
	closing.Wait()
	_, err = table.get([]byte(s.id), unrestricted)
	requireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	require.ErrorIs(t, table.awaitToken(canceled, ""), context.Canceled)
	close(release)
	require.NoError(t, table.awaitToken(t.Context(), ""))
	for _, ep := range eps {
		select {
		case <-ep.Done():
		default:
			t.Error("a connection is still open")
		}
	}
}

// The stream handler and its watchdog can both close a session. The second call must not remove the
// session while the first is still closing connections.
func TestConcurrentClose(t *testing.T) {
	table := newSessionTable()
	s, err := table.open("x", unrestricted, &kvdv1.NamespaceInfo{}, "")
	require.NoError(t, err)
	var closing sync.WaitGroup
	closing.Add(1)
	ep := &blockingEndpoint{closing: &closing, release: make(chan struct{}), done: make(chan struct{})}
	require.NoError(t, s.reserve())
	require.True(t, s.add(ep))
	first, second := make(chan struct{}), make(chan struct{})
	go func() { defer close(first); table.close(s) }()
	closing.Wait()
	go func() { defer close(second); table.close(s) }()
	short, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	require.ErrorIs(t, table.awaitToken(short, ""), context.DeadlineExceeded, "a connection is still open")
	close(ep.release)
	<-first
	<-second
	require.NoError(t, table.awaitToken(t.Context(), ""))
}

func TestLimits(t *testing.T) {
	table := newSessionTable()
	s, err := table.open("x", unrestricted, &kvdv1.NamespaceInfo{}, "")
	require.NoError(t, err)
	for range maxSessionConnections {
		require.NoError(t, s.reserve())
	}
	requireReason(t, s.reserve(), kvdv1.ErrorDetail_REASON_EXHAUSTED)
	s.unreserve()
	require.NoError(t, s.reserve())
	for range maxSessions - 1 {
		_, err := table.open("x", unrestricted, s.namespace, "")
		require.NoError(t, err)
	}
	_, err = table.open("x", unrestricted, s.namespace, "")
	requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED)
	table.close(s)
	requireReason(t, s.reserve(), kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
	require.False(t, s.add(nil))
	_, err = table.open("x", unrestricted, s.namespace, "")
	require.NoError(t, err)
}

func TestPerTokenLimit(t *testing.T) {
	table, hog := newSessionTable(), testToken("hog")
	ns := &kvdv1.NamespaceInfo{Name: "default"}
	var some []*session
	for range maxSessionsPerToken {
		s, err := table.open("x", hog, ns, "")
		require.NoError(t, err)
		some = append(some, s)
	}
	_, err := table.open("x", hog, ns, "")
	require.Positive(t, requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
	require.ErrorContains(t, err, "token hog")
	_, err = table.open("x", testToken("other"), ns, "")
	require.NoError(t, err)
	table.close(some[0])
	table.close(some[0]) // closing a session twice must not free a second session slot
	_, err = table.open("x", hog, ns, "")
	require.NoError(t, err)
	_, err = table.open("x", hog, ns, "")
	requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED)
}

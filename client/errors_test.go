package client_test

import (
	"context"
	"io/fs"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestErrorsMatchThoseOfFS(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := newCluster(t).Client()
	key := []byte("k")
	_, err := c.Get(ctx, key)
	require.ErrorIs(t, err, fs.ErrNotExist)
	_, err = c.Get(ctx, nil)
	require.ErrorIs(t, err, fs.ErrInvalid)
	_, err = c.Put(ctx, key, nil, client.IfVersion(1))
	require.ErrorIs(t, err, client.ErrConflict)
	require.NotErrorIs(t, err, fs.ErrExist)

	version, err := c.Put(ctx, key, nil)
	require.NoError(t, err)
	_, err = c.Put(ctx, key, nil, client.IfAbsent())
	require.ErrorIs(t, err, fs.ErrExist)
	current, ok := client.ConflictVersion(err)
	require.True(t, ok)
	require.Equal(t, version, current)

	require.NoError(t, c.Close())
	_, err = c.Get(ctx, key)
	require.ErrorIs(t, err, fs.ErrClosed)

	require.ErrorIs(t, client.ErrDenied, fs.ErrPermission)
	require.ErrorIs(t, client.ErrOriginDenied, fs.ErrPermission)
	require.NotErrorIs(t, client.ErrOriginDenied, client.ErrDenied)
	for _, err := range []error{client.ErrChanged, client.ErrNotListed, client.ErrUnknownRevision} {
		require.NotErrorIs(t, err, fs.ErrNotExist, "a loader that skips missing files must not skip these")
	}
}

// The layers tell more errors apart than users need to.
func TestInternalErrorsMatchPublicOnes(t *testing.T) {
	for internal, public := range map[error]error{
		kvd.ErrAlreadyExists:   client.ErrConflict,
		kvd.ErrUnauthenticated: client.ErrDenied,
		kvd.ErrDirtyLimit:      client.ErrExhausted,
		kvd.ErrNoLeader:        client.ErrUnavailable,
		kvd.ErrReplaced:        client.ErrReadOnly,
	} {
		assert.ErrorIs(t, internal, public)
	}
}

func TestRetryable(t *testing.T) {
	for _, err := range []error{
		client.ErrUnavailable, client.ErrReadOnly, client.ErrExhausted, client.ErrOriginUnavailable,
	} {
		assert.True(t, client.Retryable(err), err)
	}
	for _, err := range []error{client.ErrOutcomeUnknown, client.ErrSourceRemains, client.ErrNotSaved} {
		assert.False(t, client.Retryable(err), "the write may have happened: %v", err)
	}
	for _, err := range []error{client.ErrConflict, client.ErrQuotaExceeded, client.ErrNoRDMA, kvd.ErrReplaced} {
		assert.False(t, client.Retryable(err), "someone has to act: %v", err)
	}
}

// A lossyConn discards what is written once lost is set.
type lossyConn struct {
	net.Conn
	lost *atomic.Bool
}

func (c lossyConn) Write(p []byte) (int, error) {
	if c.lost.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// A call is one method of a Client, with a result that says only whether it has failed.
type call func(context.Context, *client.Client) error

func errorOf[T any](_ T, err error) error { return err }

func timedCalls(key []byte) map[string]call {
	return map[string]call{
		"Get":    func(ctx context.Context, c *client.Client) error { return errorOf(c.Get(ctx, key)) },
		"Stat":   func(ctx context.Context, c *client.Client) error { return errorOf(c.Stat(ctx, key)) },
		"Open":   func(ctx context.Context, c *client.Client) error { return errorOf(c.Open(ctx, key)) },
		"Put":    func(ctx context.Context, c *client.Client) error { return errorOf(c.Put(ctx, key, nil)) },
		"Delete": func(ctx context.Context, c *client.Client) error { return errorOf(c.Delete(ctx, key)) },
		"Add":    func(ctx context.Context, c *client.Client) error { return errorOf(c.Add(ctx, key, 1)) },
		"Append": func(ctx context.Context, c *client.Client) error { return errorOf(c.Append(ctx, key, key)) },
		"Copy":   func(ctx context.Context, c *client.Client) error { return errorOf(c.Copy(ctx, key, key)) },
		"Put large": func(ctx context.Context, c *client.Client) error {
			return errorOf(c.Put(ctx, key, make([]byte, 2<<20)))
		},
		"GetMany": func(ctx context.Context, c *client.Client) error {
			return c.GetMany(ctx, client.Items(key, key), nil)[1].Err
		},
		"PutMany": func(ctx context.Context, c *client.Client) error {
			return c.PutMany(ctx, client.Items(key, key))[1].Err
		},
		"DeleteMany": func(ctx context.Context, c *client.Client) error {
			return c.DeleteMany(ctx, [][]byte{key, key})[1].Err
		},
		"DeletePrefix": func(ctx context.Context, c *client.Client) error { return errorOf(c.DeletePrefix(ctx, key)) },
		"FS":           func(ctx context.Context, c *client.Client) error { return errorOf(fs.ReadDir(c.FS(ctx), ".")) },
	}
}

func TestErrorsMatchThoseOfContexts(t *testing.T) {
	t.Parallel()
	const limit = 300 * time.Millisecond
	key := []byte("k")
	var lost atomic.Bool
	dir := t.TempDir()
	cfg := newCluster(t, dir).Config()
	cfg.CallTimeout = limit
	cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		return lossyConn{conn, &lost}, err
	}
	c, err := client.Dial(t.Context(), cfg)
	require.NoError(t, err)
	defer c.Close()
	patient, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	require.NoError(t, errorOf(c.Put(patient, key, nil)))
	operator, err := admin.Dial(kvd.Config{Endpoints: cfg.Endpoints, Dialer: cfg.Dialer})
	require.NoError(t, err)
	defer operator.Close()
	urlConfig := cfg
	urlConfig.Namespace = "file://" + dir
	urlConfig.Writable = true
	url, err := client.Dial(patient, urlConfig)
	require.NoError(t, err)
	// The cluster stays out of reach, so Close would wait in vain for the upload.
	t.Cleanup(func() { _ = url.Shutdown(t.Context()) })
	require.NoError(t, errorOf(url.Put(patient, key, nil)))
	lost.Store(true)

	// Config.CallTimeout does not limit all of these.
	waits := map[string]call{
		"Wait":  func(ctx context.Context, c *client.Client) error { return errorOf(c.Wait(ctx, key, 0)) },
		"Lock":  func(ctx context.Context, c *client.Client) error { return errorOf(c.Lock(ctx, key)) },
		"Dial":  func(ctx context.Context, _ *client.Client) error { return errorOf(client.Dial(ctx, cfg)) },
		"Flush": func(ctx context.Context, _ *client.Client) error { return url.Flush(ctx, nil, nil) },
		"At":    func(ctx context.Context, _ *client.Client) error { return errorOf(url.At(ctx, "")) },
		"Warm": func(ctx context.Context, _ *client.Client) error {
			return errorOf(url.Warm(ctx, nil, client.WarmOptions{}))
		},
		"Get of a URL": func(ctx context.Context, _ *client.Client) error { return errorOf(url.Get(ctx, key)) },
		"Put to a URL": func(ctx context.Context, _ *client.Client) error {
			return errorOf(url.Put(ctx, key, make([]byte, 2<<20)))
		},
		"admin": func(ctx context.Context, _ *client.Client) error { return errorOf(operator.Namespaces(ctx)) },
	}
	expiring, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	canceled, cancel := context.WithCancel(patient) // its deadline keeps CallTimeout from coming first
	time.AfterFunc(limit, cancel)
	var wg sync.WaitGroup
	expect := func(ctx context.Context, ending string, calls map[string]call, want error) {
		for name, run := range calls {
			wg.Go(func() { assert.ErrorIs(t, run(ctx, c), want, "%s, %s", name, ending) })
		}
	}
	expect(expiring, "deadline", timedCalls(key), context.DeadlineExceeded)
	expect(expiring, "deadline", waits, context.DeadlineExceeded)
	expect(t.Context(), "CallTimeout", timedCalls(key), context.DeadlineExceeded)
	expect(canceled, "canceled", timedCalls(key), context.Canceled)
	expect(canceled, "canceled", waits, context.Canceled)
	wg.Go(func() {
		_, err := c.Put(expiring, key, nil)
		assert.ErrorIs(t, err, client.ErrOutcomeUnknown)
		assert.False(t, client.Retryable(err))
	})
	wg.Wait()
	require.NotZero(t, c.Stats().UnknownOutcomes)
}

package client_test

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

// writer returns a client of the directory "run", which the test must close.
func (f *fixture) writer(log *slog.Logger) *client.Client {
	c, err := client.Dial(f.t.Context(), f.reach(client.Config{Namespace: bucketURL + "run", Writable: true, Logger: log}))
	require.NoError(f.t, err)
	return c
}

// dirtyWriter is like writer, but the client has stored the key "a" during an outage of the bucket.
func (f *fixture) dirtyWriter(log *slog.Logger) *client.Client {
	c := f.writer(log)
	f.down.Store(true)
	store(f.t, c, "a")
	return c
}

func TestCloseWaitsForUploads(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		var logged bytes.Buffer
		c := f.dirtyWriter(slog.New(slog.NewTextHandler(&logged, nil)))
		time.AfterFunc(time.Minute, func() { f.down.Store(false) })
		require.NoError(t, c.Close())
		require.Equal(t, "a", string(f.bucket.Contents("run/a")))
		require.Contains(t, logged.String(), "changes_left=1")

		c = f.writer(nil)
		_, err := c.Rename(t.Context(), []byte("a"), []byte("b"))
		require.NoError(t, err)
		require.NoError(t, c.Close())
		require.Equal(t, "a", string(f.bucket.Contents("run/b")))
		require.Empty(t, f.bucket.Contents("run/a"))
	})
}

func TestCloseCanBeRepeated(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.writer(nil)
		store(t, c, "b")
		require.NoError(t, c.Close())
		require.NoError(t, c.Close())

		c = f.dirtyWriter(nil)
		abandon(t, c)
		require.NoError(t, c.Close(), "the first call has reported the error")
	})
}

func TestCloseFailsWithoutProgress(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dirtyWriter(slog.New(slog.NewTextHandler(t.Output(), nil)))
		began := time.Now()
		err := c.Close()
		require.ErrorIs(t, err, client.ErrUnavailable)
		require.ErrorContains(t, err, "the cluster keeps uploading")
		require.InDelta(t, 2*time.Minute, time.Since(began), float64(time.Second))
		_, err = c.Get(t.Context(), []byte("a"))
		require.ErrorIs(t, err, client.ErrClosed)

		f.down.Store(false)
		require.NoError(t, f.dial(client.Config{Namespace: bucketURL + "run"}).Flush(within(t, time.Hour), nil, nil))
		require.Equal(t, "a", string(f.bucket.Contents("run/a")))
	})
}

func TestCloseWaitsForAClusterThatDoesNotAnswer(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		log := slog.New(slog.NewTextHandler(t.Output(), nil))
		late := f.writer(log)
		store(t, late, "b")
		early := f.dirtyWriter(log)
		require.NoError(t, f.cluster.Nodes[0].Kill())
		f.cluster.StopNode(0)
		f.down.Store(false)

		err := early.Close()
		require.ErrorIs(t, err, client.ErrUnavailable)
		require.ErrorContains(t, err, "no progress for 2m0s: the cluster does not answer")

		closed := make(chan error)
		go func() { closed <- late.Close() }()
		time.Sleep(30 * time.Second) // longer than CallTimeout
		require.NoError(t, f.cluster.StartNode(0))
		require.NoError(t, <-closed)
		require.Equal(t, "b", string(f.bucket.Contents("run/b")))
	})
}

func TestCloseFailsIfAnUploadFails(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.writer(slog.New(slog.NewTextHandler(t.Output(), nil)))
		store(t, c, "a")
		require.NoError(t, c.Flush(t.Context(), nil, nil))
		version := stat(t, c, "a").Version
		_, err := c.Put(t.Context(), []byte("a"), []byte("ours"), client.IfVersion(version))
		require.NoError(t, err)
		f.bucket.Put("run/a", []byte("theirs"))
		require.ErrorIs(t, c.Close(), client.ErrOriginConflict)
	})
}

func TestCloseDoesNotWait(t *testing.T) {
	cases := map[string]func(*testing.T, *fixture){
		"for a client that wrote nothing": func(t *testing.T, f *fixture) {
			idle := f.writer(nil)
			other := f.dirtyWriter(nil)
			require.NoError(t, idle.Close())
			abandon(t, other)
		},
		"for the later writes of others": func(t *testing.T, f *fixture) {
			first := f.writer(nil)
			store(t, first, "first")
			require.NoError(t, first.Flush(t.Context(), []byte("first"), nil))
			other := f.dirtyWriter(nil)
			require.NoError(t, first.Close())
			abandon(t, other)
		},
		"during a panic": func(t *testing.T, f *fixture) {
			require.PanicsWithValue(t, "crash", func() {
				defer f.dirtyWriter(nil).Close()
				panic("crash")
			})
		},
		"once its context is done": func(t *testing.T, f *fixture) { abandon(t, f.dirtyWriter(nil)) },
	}
	for name, run := range cases {
		t.Run(name, func(t *testing.T) {
			withFixture(t, 1, func(t *testing.T, f *fixture) {
				began := time.Now()
				run(t, f)
				require.Less(t, time.Since(began), 10*time.Second)
				require.Empty(t, f.bucket.Contents("run/a"))
			})
		})
	}
}

func TestWaitForUploadsVariable(t *testing.T) {
	t.Setenv("KVD_WAIT_FOR_UPLOADS", "0")
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		require.NoError(t, f.dirtyWriter(nil).Close())
		require.Empty(t, f.bucket.Contents("run/a"))
	})

	t.Setenv("KVD_WAIT_FOR_UPLOADS", "later")
	_, err := client.Dial(t.Context(), client.Config{Endpoints: []string{"127.0.0.1:1"}})
	require.ErrorIs(t, err, client.ErrInvalid)
}

// abandon closes a client whose uploads are stuck.
func abandon(t *testing.T, c *client.Client) {
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(500*time.Millisecond, cancel)
	require.ErrorIs(t, c.Shutdown(ctx), context.Canceled)
}

package origin

import (
	"context"
	"log/slog"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestStreamPartsFitTheLargestObject(t *testing.T) {
	var total int64
	for number := 1; number <= maxParts; number++ {
		require.LessOrEqual(t, streamPartSize(number), int64(layout.MaxPartSize))
		total += streamPartSize(number)
	}
	require.GreaterOrEqual(t, total, int64(layout.MaxWriteBackSize))
}

// A slowSink is an empty store that takes one byte of a put after each pause, and then returns err.
type slowSink struct {
	Driver
	pause time.Duration
	err   error
}

func (slowSink) Close() error { return nil }

func (slowSink) Inspect(context.Context, string) (Object, string, error) {
	return Object{}, "", ErrNotFound
}

func (s slowSink) Put(ctx context.Context, _ Write, data *Payload) (string, error) {
	for off := range data.Size() {
		syncutil.Sleep(ctx, s.pause)
		if _, err := data.ReadAt(make([]byte, 1), off); err != nil {
			return "", err
		}
	}
	return "1", s.err
}

func TestDirectTimeoutCountsFromProgress(t *testing.T) {
	const timeout = 5 * time.Second
	for _, c := range []struct {
		name string
		sink slowSink
		took time.Duration
		want error
	}{
		{name: "slow", sink: slowSink{pause: 4 * time.Second}, took: 40 * time.Second},
		{name: "hung", sink: slowSink{pause: time.Hour}, took: timeout, want: ErrUncertain},
		{
			name: "takes the bytes and fails",
			sink: slowSink{err: Answered(ErrUnavailable)},
			took: timeout,
			want: context.DeadlineExceeded,
		},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			var changed []string
			store := Store{URL: "s3://b/", Open: func(string) (Driver, error) { return c.sink, nil }}
			d, err := OpenDirect(store, DirectConfig{
				Timeout: timeout,
				Window:  1,
				Changed: func(key string) { changed = append(changed, key) },
				Logger:  slog.New(slog.DiscardHandler),
			})
			require.NoError(t, err)
			defer d.Close()
			began := time.Now()
			_, err = d.put(t.Context(), Write{Key: "key"}, inMemory(make([]byte, 10)))
			require.ErrorIs(t, err, c.want, c.name)
			require.Equal(t, c.took, time.Since(began), c.name)
			require.Equal(t, []string{"key"}, changed, c.name)
		})
	}
}

func TestDirectChangeOfAFileExcludesOtherProcesses(t *testing.T) {
	root, err := os.OpenRoot(t.TempDir())
	require.NoError(t, err)
	defer root.Close()
	require.NoError(t, root.Mkdir("run", 0o777))
	// A lock belongs to an open file, so this one stands for a process with the URL of the subdirectory.
	rival, err := root.Open("run")
	require.NoError(t, err)
	defer rival.Close()
	tryLock := func() error { return unix.Flock(int(rival.Fd()), unix.LOCK_SH|unix.LOCK_NB) }

	d := &dirDriver{store: root.Name(), direct: true}
	require.ErrorIs(t, d.ifVersion(root, "run/log", "", tryLock), unix.EWOULDBLOCK)
	require.ErrorIs(t, d.ifVersion(root, "run/log", "other", tryLock), ErrChanged)
	require.NoError(t, tryLock())
}

package direct

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestPartLayouts(t *testing.T) {
	check := func(l partLayout, wantEqual, wantTotal int64) {
		t.Helper()
		var equal, total, largest int64
		for number := 1; number <= origin.MaxParts; number++ {
			size := l.partSize(number)
			largest = max(largest, size)
			total += size
			if largest == l.partSize(1) {
				equal = total
			}
		}
		require.LessOrEqual(t, largest, int64(layout.MaxPartSize))
		require.GreaterOrEqual(t, equal, wantEqual)
		require.GreaterOrEqual(t, total, wantTotal)
	}
	check(layoutFor(0), 64<<30, 1<<40)
	for size := int64(layout.MaxWriteBackSize); size >= origin.PartSize(0); size = size * 9 / 10 {
		check(layoutFor(size), size, size)
		check(appendLayout(size), max(2*size, 64<<30), 2*size)
		require.Less(t, size%appendLayout(size).equalSize, int64(origin.MaxParts))
	}
}

func openDirect(t *testing.T, store origin.Store, window int64) *Direct {
	d, err := Open(store, Config{
		Timeout:  time.Minute,
		Window:   window,
		SpoolDir: t.TempDir(),
		Changed:  func(string) {},
		Logger:   slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, d.Close()) })
	return d
}

func TestOpenStreamsShareOneBudget(t *testing.T) {
	const window, files = 5 << 20, 16
	dir := t.TempDir()
	d := openDirect(t, dirstore.New(dir), window)
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	data := make([]byte, 2<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	streams := make([]*Stream, files)
	for i := range streams {
		streams[i] = d.Create(t.Context(), origin.Write{Key: fmt.Sprint(i)}, StreamOptions{})
	}
	for i := range 20 * files {
		s := streams[rng.IntN(min(1+i/8, files))] // the first files get several segments
		rest := data[s.Size():]
		_, err := s.Write(rest[:min(len(rest), rng.IntN(300_000))])
		require.NoError(t, err)
	}
	inMemory := 0
	for _, s := range streams {
		for _, p := range s.parts {
			for _, segment := range p.buffer.segments {
				inMemory += cap(segment)
			}
		}
	}
	require.LessOrEqual(t, inMemory, window)
	for _, s := range streams {
		_, err := s.Commit()
		require.NoError(t, err)
		stored, err := os.ReadFile(filepath.Join(dir, s.write.Key))
		require.NoError(t, err)
		require.True(t, bytes.Equal(data[:s.Size()], stored))
		s.Abort()
	}
	require.True(t, d.unsent.TryAcquire(window), "the budget is free again")
}

func TestStreamSpoolsItsFirstPartBeforeOthers(t *testing.T) {
	data := make([]byte, 2*origin.PartSize(0)+segmentSize+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	for _, window := range []int64{origin.PartSize(0) / 2, origin.PartSize(0), origin.PartSize(0) + segmentSize} {
		dir := t.TempDir()
		d := openDirect(t, dirstore.New(dir), window)
		s := d.Create(t.Context(), origin.Write{Key: "key"}, StreamOptions{})
		_, err := s.Write(data)
		require.NoError(t, err)
		require.Zero(t, s.lastPart().buffer.spooled)
		_, err = s.Commit()
		require.NoError(t, err)
		s.Abort()
		stored, err := os.ReadFile(filepath.Join(dir, "key"))
		require.NoError(t, err)
		require.True(t, bytes.Equal(data, stored))
		require.True(t, d.unsent.TryAcquire(window), "the budget is free again")
	}
}

// A lossyBucket is an empty bucket that ignores the first attempts at each request, and delays its answer
// to the others.
type lossyBucket struct {
	origin.Driver
	ignored int
	delay   time.Duration

	mu       sync.Mutex
	attempts map[string]int
}

func (b *lossyBucket) answer(ctx context.Context, request string) (string, error) {
	b.mu.Lock()
	b.attempts[request]++
	ignore := b.attempts[request] <= b.ignored
	b.mu.Unlock()
	if ignore {
		<-ctx.Done()
	}
	syncutil.Sleep(ctx, b.delay)
	return request, ctx.Err()
}

func (*lossyBucket) Close() error { return nil }

func (*lossyBucket) Inspect(context.Context, string) (origin.Object, string, error) {
	return origin.Object{}, "", origin.ErrNotFound
}

func (b *lossyBucket) Read(ctx context.Context, _ origin.Range) (origin.Object, io.ReadCloser, error) {
	_, err := b.answer(ctx, "read")
	return origin.Object{Size: 1}, io.NopCloser(bytes.NewReader([]byte{0})), err
}

func (b *lossyBucket) Put(ctx context.Context, _ origin.Write, _ *origin.Payload) (string, error) {
	return b.answer(ctx, "put")
}

func (b *lossyBucket) CreateUpload(ctx context.Context, _ origin.Write) (string, error) {
	return b.answer(ctx, "create")
}

func (b *lossyBucket) PutPart(ctx context.Context, _ origin.Upload, p origin.Part, _ *origin.Payload) (string, error) {
	return b.answer(ctx, fmt.Sprint("part ", p.Number))
}

func (b *lossyBucket) Complete(ctx context.Context, _ origin.Write, _ origin.Upload, _ []origin.Part) (string, error) {
	return b.answer(ctx, "complete")
}

func TestDirectOutlastsLostAndSlowRequests(t *testing.T) {
	for name, bucket := range map[string]*lossyBucket{
		"lost twice":  {ignored: 2},
		"always slow": {delay: 20 * time.Second},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			bucket.attempts = map[string]int{}
			d := openDirect(t, origin.Store{
				URL:    "s3://b/",
				Open:   func(string) (origin.Driver, error) { return bucket, nil },
				Locate: func(string) origin.Location { return origin.Location{Bucket: "b"} },
			}, 4*origin.PartSize(0))
			require.NoError(t, d.Open(origin.Object{Key: "key", Size: 1}).ReadAt(t.Context(), make([]byte, 1), 0), name)
			for _, size := range []int64{1, 2*origin.PartSize(0) + 1} {
				s := d.Create(t.Context(), origin.Write{Key: "key"}, StreamOptions{})
				_, err := s.Write(make([]byte, size))
				require.NoError(t, err, name)
				_, err = s.Commit()
				require.NoError(t, err, name)
				s.Abort()
			}
			require.Equal(t, bucket.ignored+1, bucket.attempts["complete"], name)
		})
	}
}

// A slowCompleter is a bucket that completes an upload in silence.
type slowCompleter struct {
	lossyBucket
	takes     time.Duration
	continues bool // it goes on after a request is canceled, and no longer knows the upload
	deleted   bool // another program deletes the result at once

	writeID string
	done    time.Time
}

func (b *slowCompleter) Inspect(context.Context, string) (origin.Object, string, error) {
	if b.writeID == "" || b.deleted || time.Now().Before(b.done) {
		return origin.Object{}, "", origin.ErrNotFound
	}
	return origin.Object{Version: "1"}, b.writeID, nil
}

func (b *slowCompleter) Complete(
	ctx context.Context, w origin.Write, _ origin.Upload, _ []origin.Part,
) (string, error) {
	if b.writeID != "" {
		return "", origin.ErrNoUpload
	}
	if b.continues {
		b.writeID = w.ID
		b.done = time.Now().Add(b.takes)
	}
	syncutil.Sleep(ctx, b.takes)
	return "1", ctx.Err()
}

func (*slowCompleter) Abort(context.Context, origin.Upload) error { return origin.ErrNoUpload }

func TestDirectWaitsForASilentCompletion(t *testing.T) {
	for _, timeout := range []time.Duration{time.Minute, math.MaxInt64} {
		for name, c := range map[string]struct {
			bucket *slowCompleter
			parts  int
			want   error
		}{
			"many parts": {bucket: &slowCompleter{takes: 100 * time.Second}, parts: 7680},
			"continues":  {bucket: &slowCompleter{takes: 55 * time.Second, continues: true}, parts: 3},
			"deleted": {
				bucket: &slowCompleter{takes: 20 * time.Second, continues: true, deleted: true},
				parts:  3,
				want:   origin.ErrUncertain,
			},
		} {
			testutil.Bubble(t, func(t *testing.T) {
				d := openDirect(t, origin.Store{
					URL:    "s3://b/",
					Open:   func(string) (origin.Driver, error) { return c.bucket, nil },
					Locate: func(string) origin.Location { return origin.Location{Bucket: "b"} },
				}, 1)
				d.cfg.Timeout = timeout
				// The write of a hidden key does not test whether the bucket enforces conditions.
				u := &directUpload{direct: d, write: d.prepare(origin.Write{Key: origin.NewTempKey(), AtMostOnce: true})}
				_, err := u.complete(t.Context(), make([]origin.Part, c.parts))
				require.ErrorIs(t, err, c.want, name)
			})
		}
	}
}

// A slowAborter takes two minutes for each abort, and makes progress meanwhile.
type slowAborter struct{ lossyBucket }

func (*slowAborter) Abort(ctx context.Context, _ origin.Upload) error {
	for range 2 * time.Minute / time.Second {
		syncutil.Sleep(ctx, time.Second)
		origin.Progress(ctx)
	}
	return ctx.Err()
}

func TestDirectCountsTheProgressOfEachRequest(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		open := func(string) (origin.Driver, error) { return &slowAborter{}, nil }
		d := openDirect(t, origin.Store{URL: "s3://b/", Open: open}, 1)
		err := d.step(t.Context(), func(ctx context.Context) error {
			require.NoError(t, d.origin.Abort(ctx, origin.Upload{Key: "first"}))
			return d.origin.Abort(ctx, origin.Upload{Key: "second"})
		})
		require.NoError(t, err)
	})
}

// A slowSink is an empty store that takes one byte of a put after each pause, and then returns err.
type slowSink struct {
	origin.Driver
	pause time.Duration
	err   error
}

func (slowSink) Close() error { return nil }

func (slowSink) Inspect(context.Context, string) (origin.Object, string, error) {
	return origin.Object{}, "", origin.ErrNotFound
}

func (s slowSink) Put(ctx context.Context, _ origin.Write, data *origin.Payload) (string, error) {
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
		{name: "hung", sink: slowSink{pause: time.Hour}, took: timeout, want: origin.ErrUncertain},
		{
			name: "takes the bytes and fails",
			sink: slowSink{err: origin.Answered(origin.ErrUnavailable)},
			took: timeout,
			want: context.DeadlineExceeded,
		},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			var changed []string
			store := origin.Store{URL: "s3://b/", Open: func(string) (origin.Driver, error) { return c.sink, nil }}
			d, err := Open(store, Config{
				Timeout: timeout,
				Window:  1,
				Changed: func(key string) { changed = append(changed, key) },
				Logger:  slog.New(slog.DiscardHandler),
			})
			require.NoError(t, err)
			defer d.Close()
			began := time.Now()
			_, err = d.put(t.Context(), origin.Write{Key: "key"}, origin.InMemory(make([]byte, 10)))
			require.ErrorIs(t, err, c.want, c.name)
			require.Equal(t, c.took, time.Since(began), c.name)
			require.Equal(t, []string{"key"}, changed, c.name)
		})
	}
}

func TestTemporaryObjectIsPrivate(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	dir := t.TempDir()
	modeOf := func(key string) fs.FileMode {
		info, err := os.Stat(filepath.Join(dir, key))
		require.NoError(t, err)
		return info.Mode()
	}
	d := openDirect(t, dirstore.New(dir), 5<<20)
	s := d.Create(t.Context(), origin.Write{Key: "key"}, StreamOptions{Rewindable: true})
	defer s.Abort()
	size := 3 * origin.PartSize(0)
	_, err := s.Write(make([]byte, size))
	require.NoError(t, err)
	held, err := s.Rewind()
	require.NoError(t, err)
	require.EqualValues(t, 0o600, modeOf(held.object.Key))

	require.NoError(t, s.CopyRange(held, 0, size))
	_, err = s.Commit()
	require.NoError(t, err)
	require.EqualValues(t, 0o666, modeOf("key"), "a user's file follows the umask")
}

package origin

import (
	"bytes"
	"context"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const epochReads = 1000

var sample = bytes.Repeat([]byte("0123456"), progressBytes/6)

// A lateBucket is a driver that answers in 40 to 70 ms, and delays some requests by 8 seconds.
type lateBucket struct {
	Driver
	isLate   func(request int64) bool
	inBody   bool // the delay comes before the last bytes, instead of the header
	requests atomic.Int64
}

func (*lateBucket) Close() error { return nil }

func (d *lateBucket) Read(ctx context.Context, r Range) (Object, io.ReadCloser, error) {
	request := d.requests.Add(1)
	syncutil.Sleep(ctx, time.Duration(40+request*13%31)*time.Millisecond)
	data := sample[r.Offset:]
	var body io.Reader = bytes.NewReader(data)
	if d.isLate(request) && d.inBody {
		cut := len(data) - 3
		body = io.MultiReader(bytes.NewReader(data[:cut]), pause{ctx}, bytes.NewReader(data[cut:]))
	} else if d.isLate(request) {
		_, _ = pause{ctx}.Read(nil)
	}
	return Object{Key: r.Key, Size: int64(len(sample))}, io.NopCloser(body), ctx.Err()
}

// A pause is an empty reader that takes 8 seconds.
type pause struct{ ctx context.Context }

func (p pause) Read([]byte) (int, error) {
	if !syncutil.Sleep(p.ctx, 8*time.Second) {
		return 0, ErrUnavailable
	}
	return 0, io.EOF
}

// epoch reads batches without reading ahead, so that each delay counts in full. If refused is not
// empty, the bucket keeps refusing that key.
func (d *lateBucket) epoch(t *testing.T, refused string) (took time.Duration, extraRequests int) {
	const batchSize = 8
	testutil.Bubble(t, func(t *testing.T) {
		o := newOrigin("s3://b/", Location{Bucket: "b"}, d, NewMemory(0))
		defer o.Close()
		go func() {
			for refused != "" && syncutil.Sleep(t.Context(), refusalPause/4) {
				o.partitions.recordRefusal(readRequest, refused)
			}
		}()
		start := time.Now()
		for range epochReads / batchSize {
			var batch sync.WaitGroup
			for range batchSize {
				batch.Go(func() {
					_, got, err := o.ReadFirst(t.Context(), "data/a", len(sample), func(n int) []byte { return make([]byte, n) })
					assert.NoError(t, err)
					assert.True(t, bytes.Equal(sample, got))
				})
			}
			batch.Wait()
		}
		took = time.Since(start)
	})
	return took, int(d.requests.Load()) - epochReads
}

func TestStragglersAreSentAgain(t *testing.T) {
	steady, extra := (&lateBucket{isLate: func(int64) bool { return false }}).epoch(t, "")
	require.Zero(t, extra)

	fivePerEpoch := func(request int64) bool { return request%200 == 50 }
	for _, inBody := range []bool{false, true} {
		took, extra := (&lateBucket{isLate: fivePerEpoch, inBody: inBody}).epoch(t, "other/b")
		t.Logf("%v instead of %v, with %d more requests", took, steady, extra)
		require.Less(t, took.Seconds()/steady.Seconds(), 1.3)
		require.Equal(t, 5, extra)
	}

	_, extra = (&lateBucket{isLate: fivePerEpoch}).epoch(t, "data/b")
	require.Zero(t, extra, "the directory is throttled")
	_, extra = (&lateBucket{isLate: func(int64) bool { return true }}).epoch(t, "")
	require.Zero(t, extra, "no read is later than its peers")
	_, extra = (&lateBucket{isLate: func(request int64) bool { return request%15 == 0 }}).epoch(t, "")
	require.LessOrEqual(t, extra, epochReads*3/100, "the budget is exceeded")
}

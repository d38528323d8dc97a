package readthrough

import (
	"context"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// hungDriver counts reads and never answers them.
type hungDriver struct {
	origin.Driver
	reads atomic.Int64
}

func (d *hungDriver) Read(ctx context.Context, _ origin.Range) (origin.Object, io.ReadCloser, error) {
	d.reads.Add(1)
	<-ctx.Done()
	return origin.Object{}, nil, ctx.Err()
}

func (*hungDriver) Close() error { return nil }

func TestFirstChunksCountTowardOriginMemory(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		d := &hungDriver{}
		stores := []origin.Store{{URL: "s3://b/", Open: func(string) (origin.Driver, error) { return d, nil }}}
		o, err := origin.Open(stores, "s3://b/", origin.NewMemory(8*layout.ChunkSize))
		require.NoError(t, err)
		defer o.Close()
		st := &store{
			caching: lifecycle.NewGate(),
			origin: &meteredOrigin{
				raw:    o,
				counts: newMetrics(prometheus.NewRegistry()).forNamespace("data"),
				log:    slog.New(slog.DiscardHandler),
			},
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second/2)
		defer cancel()
		var lookups sync.WaitGroup
		for range 16 {
			lookups.Go(func() { _, _ = st.lookUp(ctx, "key", true) })
		}
		lookups.Wait()
		require.EqualValues(t, 4, d.reads.Load())
	})
}

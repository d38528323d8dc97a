package rpcerr

import (
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestBackoff(t *testing.T) {
	const reason = kvdv1.ErrorDetail_REASON_EXHAUSTED
	testutil.Bubble(t, func(t *testing.T) {
		for err, want := range map[error]time.Duration{
			nil:                                      0,
			io.EOF:                                   0,
			New(reason, "no delay"):                  0,
			RetryAfter(reason, time.Second, "short"): time.Second,
			RetryAfter(reason, time.Hour, "long"):    time.Minute,
		} {
			start := time.Now()
			Backoff(t.Context(), err)
			require.Equal(t, want, time.Since(start), "%v", err)
		}
	})
}

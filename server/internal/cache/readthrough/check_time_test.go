package readthrough

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestWritableOriginGetsTheCallersTime(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	writable := &kvdv1.NamespaceInfo{Writable: true}
	require.InDelta(t, 60, checkTime(ctx, writable).Minutes(), 1)
	require.Equal(t, checkTimeout, checkTime(t.Context(), writable))
	require.Equal(t, checkTimeout, checkTime(ctx, &kvdv1.NamespaceInfo{}))
}

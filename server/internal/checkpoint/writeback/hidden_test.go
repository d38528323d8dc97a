package writeback

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/origin"
)

func TestFindHidden(t *testing.T) {
	var lookups atomic.Int64
	stat := func(_ context.Context, key string) (origin.Object, error) {
		lookups.Add(1)
		switch key {
		case "p/hidden":
			return origin.Object{Version: "ours"}, nil
		case "p/replaced":
			return origin.Object{Version: "theirs"}, nil
		case "unreachable":
			return origin.Object{}, origin.ErrUnavailable
		}
		return origin.Object{}, origin.ErrNotFound
	}
	var out bytes.Buffer
	log := slog.New(slog.NewTextHandler(&out, nil))
	hidden, err := findHidden(t.Context(), stat, log, []obsoleteRecord{
		{name: "p/hidden", uploaded: "ours"},
		{name: "p/replaced", uploaded: "ours"},
		{name: "expired", uploaded: "ours"},
		{name: "listed", uploaded: "ours", listed: "theirs"},
		{name: "tombstone"},
		{name: "marker/", uploaded: "ours"},
	})
	require.NoError(t, err)
	require.Equal(t, []bool{true, false, false, false, false, false}, hidden)
	require.EqualValues(t, 3, lookups.Load())
	require.Equal(t, 1, strings.Count(out.String(), "level=WARN"))
	require.Contains(t, out.String(), "key=p/hidden")

	_, err = findHidden(t.Context(), stat, log, []obsoleteRecord{{name: "unreachable", uploaded: "ours"}})
	require.ErrorIs(t, err, origin.ErrUnavailable, "a failed lookup does not show that the object is gone")
}

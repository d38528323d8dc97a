package origin

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestDirectSpanIsStoredInTheWriteID(t *testing.T) {
	d, err := OpenDirect(DirStore(t.TempDir()), DirectConfig{})
	require.NoError(t, err)
	defer func() { _ = d.Close() }()
	_, earlier := d.newWriteID(Write{Key: "earlier"})
	d.log.acknowledge(earlier)
	id, index := d.newWriteID(Write{Key: "shard"})
	for _, stored := range []string{id, id + startSuffix} {
		span, ok := ParseWriteSpan(stored, d.URL()+"shard")
		require.True(t, ok)
		require.Equal(t, WriteSpan{Log: d.log.id, Began: earlier, Committed: index}, span)
		_, ok = ParseWriteSpan(stored, d.URL()+"copy")
		require.False(t, ok, "another program has copied the object with its metadata")
		require.WithinDuration(t, time.Now(), WriteTime(stored), time.Minute, "older builds parse only the time")
	}
	_, ok := ParseWriteSpan(NewDirectWriteID(), d.URL()+"shard")
	require.False(t, ok)
}

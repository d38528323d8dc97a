package direct

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
)

func TestDirectSpanIsStoredInTheWriteID(t *testing.T) {
	d, err := Open(dirstore.New(t.TempDir()), Config{})
	require.NoError(t, err)
	defer func() { _ = d.Close() }()
	_, earlier := d.newWriteID(origin.Write{Key: "earlier"})
	d.log.acknowledge(earlier)
	id, index := d.newWriteID(origin.Write{Key: "shard"})
	for _, stored := range []string{id, id + origin.StartSuffix} {
		span, ok := origin.ParseWriteSpan(stored, d.URL()+"shard")
		require.True(t, ok)
		require.Equal(t, origin.WriteSpan{Log: d.log.id, Began: earlier, Committed: index}, span)
		_, ok = origin.ParseWriteSpan(stored, d.URL()+"copy")
		require.False(t, ok, "another program has copied the object with its metadata")
		require.WithinDuration(t, time.Now(), origin.WriteTime(stored), time.Minute, "older builds parse only the time")
	}
	_, ok := origin.ParseWriteSpan(origin.NewDirectWriteID(), d.URL()+"shard")
	require.False(t, ok)
}

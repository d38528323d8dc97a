package evictable

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestClockDatesReads(t *testing.T) {
	var c clock
	put := func(shard uint32, version uint64, keys int) {
		for i := range keys {
			tag := layout.HashKey(0, []byte{byte(i)}).Tag(shard)
			c.advance(record{&kvdv1.EvictableRecord{Version: version}, tag})
		}
	}
	put(2, 10, 3) // puts 1 to 3
	put(1, 50, 4) // puts 4 to 7
	put(2, 20, 2) // puts 8 and 9
	put(1, 60, 1) // put 10

	for _, read := range []struct {
		name         string
		shard        uint32
		appliedIndex uint64
		wantPuts     int64
	}{
		{"at a version", 2, 10, 3},
		{"between two versions", 2, 19, 3},
		{"in another shard", 1, 50, 7},
		{"before all known versions", 2, 9, 3},
		// In a namespace of a few values, the shard's last put may be older than most of them.
		{"after the last version", 2, 20, 10},
		{"in a shard without puts", 3, 5, 10},
		{"at an unknown index", 2, 0, 10},
	} {
		t.Run(read.name, func(t *testing.T) {
			require.Equal(t, read.wantPuts, c.at(read.shard, read.appliedIndex).puts)
		})
	}
}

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
		name          string
		shard         uint32
		appliedIndex  uint64
		arrival, want int64 // in puts
	}{
		{"at a version", 2, 10, 10, 3},
		{"between two versions", 2, 19, 10, 3},
		{"in another shard", 1, 50, 10, 7},
		{"before all known versions", 2, 9, 10, 3},
		{"after the last version", 2, 20, 10, 10},
		{"reported with another shard's put", 2, 20, 9, 9},
		{"reported with a put that it saw", 2, 20, 7, 9},
		{"in a shard without puts", 3, 5, 10, 10},
		{"at an unknown index", 2, 0, 7, 10},
	} {
		t.Run(read.name, func(t *testing.T) {
			got := c.at(read.shard, read.appliedIndex, moment{puts: read.arrival})
			require.Equal(t, read.want, got.puts)
		})
	}
}

package policy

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
			c.advance(Record{&kvdv1.EvictableRecord{Version: version}, tag})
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
		{name: "at a version", shard: 2, appliedIndex: 10, arrival: 10, want: 3},
		{name: "between two versions", shard: 2, appliedIndex: 19, arrival: 10, want: 3},
		{name: "in another shard", shard: 1, appliedIndex: 50, arrival: 10, want: 7},
		{name: "before all known versions", shard: 2, appliedIndex: 9, arrival: 10, want: 3},
		{name: "after the last version", shard: 2, appliedIndex: 20, arrival: 10, want: 10},
		{name: "reported with another shard's put", shard: 2, appliedIndex: 20, arrival: 9, want: 9},
		{name: "reported with a put that it saw", shard: 2, appliedIndex: 20, arrival: 7, want: 9},
		{name: "in a shard without puts", shard: 3, appliedIndex: 5, arrival: 10, want: 10},
		{name: "at an unknown index", shard: 2, appliedIndex: 0, arrival: 7, want: 10},
	} {
		t.Run(read.name, func(t *testing.T) {
			got := c.at(read.shard, read.appliedIndex, moment{puts: read.arrival})
			require.Equal(t, read.want, got.puts)
		})
	}
}

package conn

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestParseTimeline(t *testing.T) {
	for _, want := range []*kvdv1.Timeline{
		{ClusterDigest: "a1", SeedDigest: 0xbeef, Generation: 2, NamespaceId: 3, LastRollback: 4},
		{ClusterDigest: "a1", Gateway: true, LastDrop: 15},
	} {
		got, err := ParseTimeline(FormatTimeline(want))
		require.NoError(t, err)
		require.EqualExportedValues(t, want, got)
	}
}

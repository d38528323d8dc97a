package machine

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWindows(t *testing.T) {
	const gib = 1 << 30
	for name, test := range map[string]struct {
		size                           Size
		requests, client, snapshotRate int
	}{
		"unknown":                    {Size{}, 32, 128 * mib, 32 * mib},
		"small host":                 {Size{Cores: 2, Memory: 24 * gib}, 32, 128 * mib, 32 * mib},
		"medium host":                {Size{Cores: 64, Memory: 256 * gib}, 128, 512 * mib, 512 * mib},
		"large host":                 {Size{Cores: 192, Memory: 1024 * gib}, 384, 1536 * mib, gib},
		"largest host":               {Size{Cores: 1920, Memory: 32768 * gib}, MaxRequests, 4 * gib, gib},
		"small job on a large host":  {Size{Cores: 192, Memory: 16 * gib}, 384, 128 * mib, gib},
		"tiny container on that one": {Size{Cores: 192, Memory: 256 * mib}, 384, 32 * mib, gib},
	} {
		require.Equal(t, test.requests, test.size.Requests(), name)
		require.Equal(t, test.client, test.size.ClientBytes(), name)
		require.EqualValues(t, test.snapshotRate, test.size.SnapshotRate(), name)
	}
}

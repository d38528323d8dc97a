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
		"unknown": {size: Size{}, requests: 32, client: 128 * mib, snapshotRate: 32 * mib},
		"small host": {
			size:         Size{Cores: 2, Memory: 24 * gib},
			requests:     32,
			client:       128 * mib,
			snapshotRate: 32 * mib,
		},
		"medium host": {
			size:         Size{Cores: 64, Memory: 256 * gib},
			requests:     128,
			client:       512 * mib,
			snapshotRate: 512 * mib,
		},
		"large host": {
			size:         Size{Cores: 192, Memory: 1024 * gib},
			requests:     384,
			client:       1536 * mib,
			snapshotRate: gib,
		},
		"largest host": {
			size:         Size{Cores: 1920, Memory: 32768 * gib},
			requests:     MaxRequests,
			client:       4 * gib,
			snapshotRate: gib,
		},
		"small job on a large host": {
			size:         Size{Cores: 192, Memory: 16 * gib},
			requests:     384,
			client:       128 * mib,
			snapshotRate: gib,
		},
		"tiny container on that one": {
			size:         Size{Cores: 192, Memory: 256 * mib},
			requests:     384,
			client:       32 * mib,
			snapshotRate: gib,
		},
	} {
		require.Equal(t, test.requests, test.size.Requests(), name)
		require.Equal(t, test.client, test.size.ClientBytes(), name)
		require.EqualValues(t, test.snapshotRate, test.size.SnapshotRate(), name)
	}
}

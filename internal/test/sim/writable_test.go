package sim

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestWritable runs large and composed values in a writable cache namespace. It uses a quarter of the
// configured number of seeds.
func TestWritable(t *testing.T) {
	total := writableSuite.run(t, max(2, *seedsFlag/4))
	if total == nil {
		return
	}
	for _, kind := range []string{"put ok", "get ok", "append ok", "arrived", "durability checked", "READ between nodes"} {
		require.NotZero(t, total[kind], kind)
	}
}

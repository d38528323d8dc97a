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
	kinds := []string{"put ok", "get ok", "arrived", "durability checked", "READ between nodes"}
	if *seedsFlag >= 50 { // a few seeds can miss these
		kinds = append(kinds, "append ok", "power failure")
	}
	for _, kind := range kinds {
		require.NotZero(t, total[kind], kind)
	}
}

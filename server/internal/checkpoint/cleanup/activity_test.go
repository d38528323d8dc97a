package cleanup

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/cache/catalog"
)

func TestCachesGoLastAndOnlyForRoom(t *testing.T) {
	const idle = time.Hour
	now := time.Now()
	var (
		finished  = &activity{used: now.Add(-idle)}
		abandoned = &activity{used: now.Add(-catalog.Retention), cachedBytes: minKeptBytes}
		recent    = &activity{used: now.Add(-minIdleTime)}
		listed    = &activity{used: now.Add(-idle), hasRevisions: true}
		cached    = &activity{used: now.Add(-idle), cachedBytes: 1}
	)
	candidates := []*activity{cached, listed, recent, finished, abandoned}
	order := []*activity{finished, abandoned, recent, listed, cached}
	for excess, want := range map[int]int{-100: 2, 0: 2, 3: 3, 4: 4, 100: 5} {
		require.Equal(t, order[:want], choose(candidates, maxKeptNamespaces+excess, idle), "excess %d", excess)
	}
}

package revision

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/dirset"
)

func TestTrimmedSince(t *testing.T) {
	older := openHead(&kvdv1.Head{Edition: 5, Invalidations: 1, Written: []string{"done/*", "running/*"}}, 0)
	for name, tt := range map[string]struct {
		edition, invalidations uint64
		known                  bool
	}{
		"next edition":          {6, 1, true},
		"after an invalidation": {7, 2, true},
		"after another change":  {7, 1, false},
		"after both":            {8, 2, false},
	} {
		head := openHead(&kvdv1.Head{
			Edition:        tt.edition,
			TrimmedEdition: tt.edition,
			Invalidations:  tt.invalidations,
			Written:        []string{"running/*"},
		}, 0)
		dirs, known := head.TrimmedSince(older)
		require.Equal(t, tt.known, known, name)
		require.Equal(t, dirset.Set{"done/*"}, dirs, name)
	}
}

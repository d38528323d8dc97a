package cliflags

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestOnlyAnUnknownNameLeadsToTheStoredRevisions(t *testing.T) {
	require.ErrorContains(t, WithRemedy(kvd.ErrUnknownRevision, "s3://b"), "kvctl -n s3://b revisions")
	require.Same(t, kvd.ErrNoRevision, WithRemedy(kvd.ErrNoRevision, "s3://b"))
}

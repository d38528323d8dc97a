package writeback

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// metaWithoutQuorum has a list of namespaces that may be stale.
type metaWithoutQuorum struct {
	Meta
	known []*kvdv1.NamespaceInfo
}

func (m metaWithoutQuorum) ConfirmedList(context.Context) ([]*kvdv1.NamespaceInfo, bool) {
	return m.known, false
}

// A flush that trusted a stale list could succeed while an unknown namespace has dirty changes.
func TestWritersAreUnknownWithoutQuorumUnlessThePrefixIsOwned(t *testing.T) {
	ns := &kvdv1.NamespaceInfo{
		Origin:        "s3://runs/",
		BucketDefault: true,
		Ownership:     &kvdv1.WriteOwnership{Marked: []string{"team/"}, Released: []string{"team/other/"}},
	}
	s := &Service{cfg: Config{Meta: metaWithoutQuorum{known: []*kvdv1.NamespaceInfo{ns}}}}
	for _, prefix := range []string{"", "beside/", "team/", "team/other/"} {
		_, err := s.otherOwners(t.Context(), ns, prefix)
		require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.DetailOf(err).GetReason(), "prefix %q", prefix)
	}
	owners, err := s.otherOwners(t.Context(), ns, "team/job/")
	require.NoError(t, err)
	require.Empty(t, owners)
}

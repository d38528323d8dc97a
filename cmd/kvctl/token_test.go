package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// Revoking a mistyped token ID must not report success, even if the first attempt timed out.
func TestRevokeUnknownTokenWhileElecting(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		out, _, err := n.run(t, nil, "--connect-timeout", "300ms", "token", "revoke", "0123456789abcdef")
		require.ErrorIs(t, err, client.ErrNotFound, string(out))
	})
}

func TestGrantRefusesURL(t *testing.T) {
	for _, grant := range []string{"s3://bucket/ds:read", "s3://bucket/ds:none"} {
		_, err := parseAccountGrant(grant)
		require.ErrorContains(t, err, "kvctl namespace ls", grant)
	}
}

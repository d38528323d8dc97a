package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/test/testutil"
)

// Revoking a mistyped token ID must not report success, even if the first attempt timed out.
func TestRevokeUnknownTokenWhileElecting(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		out, _, err := n.run(t, nil, "--connect-timeout", "300ms", "token", "revoke", "0123456789abcdef")
		require.ErrorIs(t, err, kvd.ErrNotFound, string(out))
	})
}

func TestGrantOnURL(t *testing.T) {
	for text, want := range map[string]admin.Grant{
		"s3://b/t=0:0:read,write": {Namespace: "s3://b/t=0:0/", Read: true, Write: true},
		"s3://b/ds:none":          {Namespace: "s3://b/ds/"},
	} {
		grant, err := parseAccountGrant(text)
		require.NoError(t, err, text)
		require.Equal(t, want, grant)
	}
	_, err := parseAccountGrant("s3://b/ds")
	require.ErrorContains(t, err, "missing namespace or permission")
}

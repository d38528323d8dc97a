package main

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Revoking a mistyped token ID must not report success, even if the first attempt timed out.
func TestRevokeUnknownTokenWhileElecting(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		out, _, err := n.run(t, nil, "--connect-timeout", "300ms", "token", "revoke", "0123456789abcdef")
		require.ErrorIs(t, err, kvd.ErrNotFound, string(out))
	})
}

// CreateToken plays a cluster that cannot save its state in time.
func (n *fakeNode) CreateToken(context.Context, *kvdv1.CreateTokenRequest) (*kvdv1.CreateTokenResponse, error) {
	return nil, injectedError(codes.FailedPrecondition, kvdv1.ErrorDetail_REASON_NOT_SAVED)
}

func TestUnsavedTokenIsNotLost(t *testing.T) {
	n := newFakeNode(t)
	create := func(flags ...string) string {
		out, _, err := n.run(t, nil, slices.Concat([]string{"token", "create", "job", "--grant=data:read"}, flags)...)
		require.ErrorIs(t, err, kvd.ErrNotSaved)
		return string(out)
	}
	const token = `kvd_[0-9a-f]{16}_[0-9a-f]{64}`
	require.Regexp(t, token, create())
	require.Regexp(t, token, create("--output=json"))
	file := filepath.Join(t.TempDir(), "token")
	create("--file", file)
	saved, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Regexp(t, token, string(saved))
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

package main

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

func TestApplyRevokesOnlyUnlistedGrantsOfAccounts(t *testing.T) {
	readA := admin.Grant{Namespace: "a", Read: true}
	readB := admin.Grant{Namespace: "b", Read: true}
	tokens := []admin.Token{
		{Name: "loader", Grants: []admin.Grant{readA}},
		{Name: "team/x", Grants: []admin.Grant{readA, readB}},
		{Name: "team/y", Grants: []admin.Grant{readB}},
	}
	for file, want := range map[string]map[string][]admin.Grant{
		`namespaces: {}`:               nil,
		`grants: {}`:                   {"team/x": {{Namespace: "a"}, {Namespace: "b"}}, "team/y": {{Namespace: "b"}}},
		`grants:`:                      {"team/x": {{Namespace: "a"}, {Namespace: "b"}}, "team/y": {{Namespace: "b"}}},
		`grants: {team/x: ["a:read"]}`: {"team/x": {readA, {Namespace: "b"}}, "team/y": {{Namespace: "b"}}},
	} {
		s, err := readSetup(strings.NewReader(file))
		require.NoError(t, err, file)
		require.Equal(t, want, s.grantChanges(tokens), file)
	}
}

func TestApplyReadsRollbackAfter(t *testing.T) {
	s, err := readSetup(strings.NewReader(`{"namespaces": {"a": {"rollbackAfter": "5m"}, "b": {}}}`))
	require.NoError(t, err)
	require.Equal(t, []namespaceSetup{{Name: "a", RollbackAfter: new(5 * time.Minute)}, {Name: "b"}}, s.namespaces)
}

func TestApplyRejectsBadFiles(t *testing.T) {
	for _, file := range []string{
		``,
		`grant: {}`,
		`namespaces: {a: {writeable: true}}`,
		`namespaces: {a: {rollbackAfter: 300}}`,
		`grants: [team/x]`,
		`grants: {team/x: ["a"]}`,
		`grants: {team/x: ["a:read", "a:write"]}`,
	} {
		_, err := readSetup(strings.NewReader(file))
		require.ErrorAs(t, err, new(cliflags.UsageError), file)
	}
}

// UpdateNamespace plays a cluster that cannot save its state.
func (n *fakeNode) UpdateNamespace(
	context.Context, *kvdv1.UpdateNamespaceRequest,
) (*kvdv1.UpdateNamespaceResponse, error) {
	return nil, injectedError(codes.FailedPrecondition, kvdv1.ErrorDetail_REASON_NOT_SAVED)
}

// An earlier run has created the namespace or revoked the grants, but could not save that.
func TestRepeatedApplySucceedsOnlyIfItIsSaved(t *testing.T) {
	n := newFakeNode(t)
	n.namespaces = []*kvdv1.NamespaceInfo{{Id: 1, Name: defaultNamespace}, {Id: 2, Name: "a", Origin: "s3://bucket/"}}
	for _, file := range []string{`namespaces: {a: {origin: "s3://bucket"}}`, `grants: {}`} {
		_, _, err := n.run(t, []byte(file), "apply", "-")
		require.ErrorIs(t, err, kvd.ErrNotSaved, file)
	}
}

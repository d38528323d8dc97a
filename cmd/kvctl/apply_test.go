package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
